-- This command writes the file: UPDATE_GOLDEN=1 go test -run TestGolden ./...

-- Migrate
select database();

-- Migrate
select @@transaction_mode, @@workload, @@enable_system_settings;

-- Migrate
select * from `shop`.idempotency_schema limit 1;

-- Migrate
select coalesce(max(version), 0) from `shop`.idempotency_schema limit 1;

-- Migrate
select 1 from `shop`.idempotency_claim limit 1;

-- Migrate
set session lock_wait_timeout = 1 /*M! , max_statement_time = 0 */;

-- Migrate
-- These are MySQL's tables with the column shard_key, which takes the vindex of your own tables. An event ID ends with its shard key,
-- so primary keys stay unique when shards merge.
create table if not exists `shop`.idempotency_schema (
	version   integer primary key,
	identity  char(36) character set ascii not null,
	shard_key varbinary(255) not null
) engine = InnoDB;

-- Migrate
create table if not exists `shop`.idempotency_claim (
	subscriber_id varbinary(255) not null,
	event_id      varbinary(1790) not null,
	shard_key     varbinary(255) not null,
	claimed_at    datetime(6) not null,
	topic         blob not null,
	fingerprint   blob,
	primary key (subscriber_id, event_id),
	key idempotency_claim_age (subscriber_id, claimed_at)
) engine = InnoDB, row_format = dynamic;

-- Migrate
create table if not exists `shop`.idempotency_produced_message (
	subscriber_id varbinary(255) not null,
	event_id      varbinary(1790) not null,
	shard_key     varbinary(255) not null,
	position      integer not null,
	uuid          blob not null,
	metadata      longblob not null,
	payload       longblob not null,
	primary key (subscriber_id, event_id, position)
) engine = InnoDB, row_format = dynamic;

-- Migrate
create table if not exists `shop`.idempotency_failure (
	subscriber_id varbinary(255) not null,
	event_id      varbinary(1790) not null,
	shard_key     varbinary(255) not null,
	topic         blob not null,
	outcome       varbinary(20) not null,
	error         blob not null,
	failed_at     datetime(6) not null,
	times         integer not null default 1,
	primary key (subscriber_id, event_id)
) engine = InnoDB, row_format = dynamic;

-- Migrate
-- Events on different shards may ask for the same call, so call_key has a vindex of its own.
create table if not exists `shop`.idempotency_call (
	name       varbinary(255) not null,
	call_key   varbinary(1024) not null,
	request    longblob not null,
	answer     longblob,
	begun_at   datetime(6) not null,
	attempts   integer not null default 1,
	holder     blob not null,
	held_until datetime(6) not null,
	primary key (name, call_key),
	key idempotency_call_unanswered (answer(1), begun_at)
) engine = InnoDB, row_format = dynamic;

-- Migrate
insert into `shop`.idempotency_schema (version, identity, shard_key) values (5, uuid(), '0');

-- Migrate
-- What people have changed with the operator page or the command, with one row for each event.
create table if not exists `shop`.idempotency_change (
	event_id      varbinary(1790) not null, -- or NAME/KEY of a call
	id            varbinary(32) not null, -- random
	subscriber_id varbinary(255) not null, -- empty for calls and outboxes
	shard_key     varbinary(255) not null, -- always 0, because people make few changes
	changed_at    datetime(6) not null,
	changed_by    blob not null,
	action        varbinary(32) not null,
	position      blob not null, -- at the broker or in an outbox, empty if unknown
	primary key (event_id, id),
	key idempotency_change_age (subscriber_id, changed_at)
) engine = InnoDB, row_format = dynamic;

-- Migrate
update `shop`.idempotency_schema set version = 6 where shard_key = '0' and version = 5;

-- Migrate
-- Ordering keys are null for events that have none. With the algorithm named, the server fails rather than copy a table.
alter table `shop`.idempotency_claim add column ordering_key varbinary(255), algorithm = instant;

-- Migrate
alter table `shop`.idempotency_failure add column ordering_key varbinary(255), algorithm = instant;

-- Migrate
alter table `shop`.idempotency_change add column ordering_key varbinary(255), algorithm = instant;

-- Migrate
-- These describe the event that made the call, until its retention period ends.
alter table `shop`.idempotency_call
	add column subscriber_id varbinary(255), add column event_id varbinary(1790), add column ordering_key varbinary(255), algorithm = instant;

-- Migrate
update `shop`.idempotency_schema set version = 7 where shard_key = '0' and version = 6;

-- Migrate
-- For the history of an ordering key. Failures need no index, since there are at most 1,000 for each subscriber.
-- With the lock named, the server fails rather than block events during a build.
create index idempotency_claim_history on `shop`.idempotency_claim (ordering_key, claimed_at) algorithm = inplace lock = none;

-- Migrate
create index idempotency_change_history on `shop`.idempotency_change (ordering_key, changed_at) algorithm = inplace lock = none;

-- Migrate
create index idempotency_call_history on `shop`.idempotency_call (ordering_key, begun_at) algorithm = inplace lock = none;

-- Migrate
-- For Purge.
create index idempotency_call_age on `shop`.idempotency_call (subscriber_id, begun_at) algorithm = inplace lock = none;

-- Migrate
update `shop`.idempotency_schema set version = 8 where shard_key = '0' and version = 7;

-- Migrate
select concat('`', replace(table_schema, '`', '``'), '`') from information_schema.tables where table_name = 'idempotency_claim' order by table_schema <> database(), table_schema limit 100;

-- Migrate older tables
show global variables like 'wsrep_on';

-- Open
select identity, @@read_only, @@innodb_read_only, @@autocommit, @@log_bin and @@sync_binlog <> 1,
	@@innodb_flush_log_at_trx_commit, @@max_allowed_packet
	from `shop`.idempotency_schema order by version desc limit 1;

-- Open
select count(*) from information_schema.tables
	where table_schema = convert(_binary'shop' using utf8mb4) and left(table_name, 12) = 'idempotency_' and engine <> 'InnoDB' limit 1;

-- Open
do 1; do 1;

-- Open
do 0;
set timestamp = default, completion_type = default, autocommit = 1;
set transaction isolation level read committed;
start transaction read write;

-- Open
delete from `shop`.idempotency_produced_message where subscriber_id = '';

-- Open
commit;

-- Open
explain 
	select concat(c.claimed_at), c.topic, c.fingerprint, c.ordering_key, p.uuid, p.metadata, p.payload, 0
	from `shop`.idempotency_claim c
	left join `shop`.idempotency_produced_message p force index (primary) on p.subscriber_id = c.subscriber_id and p.event_id = c.event_id
	and p.shard_key = c.shard_key where c.shard_key = _binary'0' and c.subscriber_id = _binary'' and c.event_id = _binary'' limit 1000000;

-- Open
explain 
	insert into `shop`.idempotency_claim (shard_key, subscriber_id, event_id, topic, fingerprint, ordering_key, claimed_at)
	values (_binary'0', _binary'', _binary'', _binary'', null, null, cast(19700101 as datetime(6)) + interval last_insert_id(
	4 * (timestampdiff(microsecond, 19700101, utc_timestamp(6)) + timestampdiff(microsecond, now(6), sysdate(6))) + (@@wait_timeout > 1800)
	) div 4 microsecond);

-- Open
explain insert into `shop`.idempotency_produced_message (shard_key, subscriber_id, event_id, position, uuid, metadata, payload)
	select shard_key, _binary'', _binary'', 0, _binary'', _binary'{"nil_payload":true}', _binary'' from `shop`.idempotency_claim
	where shard_key = _binary'0' and subscriber_id = _binary'' and event_id = _binary'' and claimed_at = cast(_binary'2000-01-01' as datetime(6))
	on duplicate key update uuid = values(uuid), metadata = values(metadata), payload = values(payload);

-- Open
/*M! set statement sql_safe_updates = 0 for */ explain delete /*vt+ MULTI_SHARD_AUTOCOMMIT */ `shop`.idempotency_produced_message
	from (select null as subscriber, null as event union all select _binary'',_binary'') published
	straight_join `shop`.idempotency_produced_message force index (primary) where subscriber_id = subscriber and event_id = event;

-- Open
select version();

-- Open
show variables where variable_name in ('transaction_isolation', 'tx_isolation');
