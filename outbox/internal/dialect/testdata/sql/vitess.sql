-- This command writes the file: UPDATE_GOLDEN=1 go test -run TestGolden ./...

-- Migrate
select version();

-- Migrate
select database();

-- Migrate
select @@max_allowed_packet - 2 from `shop`.idempotency_outbox_lease;

-- Migrate
select @@transaction_mode, @@workload, @@enable_system_settings;

-- Migrate
select @@transaction_isolation;

-- Migrate
show vschema keyspaces;

-- Migrate
select 1 from `shop`.idempotency_outbox_lease limit 1;

-- Migrate
set ddl_strategy = 'direct';

-- Migrate
create table if not exists `shop`.idempotency_outbox (
	id         bigint auto_increment primary key,
	created_at datetime(6) not null, -- UTC
	envelope   longblob not null,    -- JSON
	size       integer as (length(envelope)) stored
) engine = InnoDB, row_format = dynamic;

-- Migrate
-- The lease has a row of its own. Locks on messages would wait for handlers that have not committed yet.
create table if not exists `shop`.idempotency_outbox_lease (
	id         integer primary key,
	message_id bigint not null, -- the first one of the batch
	held_until datetime(6) not null
) engine = InnoDB;

-- Migrate
insert ignore into `shop`.idempotency_outbox_lease (id, message_id, held_until) values (1, 0, utc_timestamp(6));

-- Migrate
select count(*) from `shop`.idempotency_outbox_aside where id = 0 limit 1;

-- Migrate
select table_comment from information_schema.tables where table_schema = ? and table_name = ? limit 1;

-- Migrate
show columns from `shop`.idempotency_outbox like 'size';

-- Migrate
select count(*), coalesce(sum(size), 0) from (select size from `shop`.idempotency_outbox limit 1001) m;

-- Migrate
alter table `shop`.idempotency_outbox modify size integer default (length(envelope));

-- New
insert into `shop`.idempotency_outbox (created_at, envelope) values (utc_timestamp(6), from_base64('...'));

-- New
set autocommit = 1, transaction_mode = 'multi';

-- New
/*M! set statement lock_wait_timeout = 1 for */ select /*+ SET_VAR(lock_wait_timeout = 1) */ changed_by from `shop`.idempotency_change where event_id = _binary'idempotency: owner of idempotency_outbox' and id = 'owner' limit 1;

-- New
set autocommit = 1, transaction_mode = 'MULTI', workload = 'OLTP';

-- first
select min(id) from `shop`.idempotency_outbox;

-- peek
select min(id), @@autocommit from `shop`.idempotency_outbox;

-- last
select max(id) from `shop`.idempotency_outbox;

-- list
select id, coalesce(timestampdiff(microsecond, '2000-01-01', created_at), 0), size from `shop`.idempotency_outbox where id > 1 and id <= 2 order by id limit 3;

-- load
set workload = 'olap';

-- load
select id, coalesce(timestampdiff(microsecond, '2000-01-01', created_at), 0), envelope from `shop`.idempotency_outbox where id in (1,2) order by id limit 2;

-- take
select id, coalesce(timestampdiff(microsecond, '2000-01-01', created_at), 0), size from `shop`.idempotency_outbox where id > 0 and id <= 1 order by id limit 100;

-- take
update `shop`.idempotency_outbox_lease set message_id = 1, held_until = utc_timestamp(6) + interval 10 second
	where id = 1 and held_until <= utc_timestamp(6);

-- take
select id, coalesce(timestampdiff(microsecond, '2000-01-01', created_at), 0), envelope from `shop`.idempotency_outbox where id in (1) order by id limit 1;

-- take
update `shop`.idempotency_outbox_lease set held_until = utc_timestamp(6) + interval 0 second where id = 1 and message_id = 1;

-- setLease
update `shop`.idempotency_outbox_lease set held_until = utc_timestamp(6) + interval 10 second where id = 1 and message_id = 1;

-- hold
update `shop`.idempotency_outbox_lease set held_until = utc_timestamp(6) + interval 10 second, message_id = 9
	where id = 1 and (message_id = 9 or utc_timestamp(6) >= held_until);

-- hold
select message_id = 9 from `shop`.idempotency_outbox_lease where id = 1;

-- release
update `shop`.idempotency_outbox_lease set held_until = utc_timestamp(6) + interval 0 second where id = 1 and message_id = 9;

-- delete
delete /*+ index(idempotency_outbox primary) */ /*vt+ MULTI_SHARD_AUTOCOMMIT=1 */ from `shop`.idempotency_outbox where id in (1,2) and (id, coalesce(timestampdiff(microsecond, '2000-01-01', created_at), 0)) in ((1,10),(2,20));

-- backlog
select count(*), max(timestampdiff(second, created_at, utc_timestamp(6))) from `shop`.idempotency_outbox;
