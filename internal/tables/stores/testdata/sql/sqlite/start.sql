-- This command writes the file: UPDATE_GOLDEN=1 go test -run TestGolden ./...

-- Migrate
select coalesce(max(version), 0) from main.idempotency_schema;

-- Migrate
select 1 from main.idempotency_claim limit 1;

-- Migrate
pragma main.synchronous = full; pragma query_only = off; begin immediate; savepoint idempotency_claim;

-- Migrate
create table if not exists main.idempotency_schema (version integer primary key);

-- One row for each event that a subscriber has processed. It is inserted in the handler's transaction and never updated.
create table if not exists main.idempotency_claim (
	subscriber_id text collate binary not null,
	event_id      text collate binary not null,
	claimed_at    text not null default (strftime('%Y-%m-%dT%H:%M:%fZ', 'now')), -- UTC
	topic         text not null,
	fingerprint   blob,
	primary key (subscriber_id, event_id)
) without rowid;

-- What the handler returned, until it is published.
create table if not exists main.idempotency_produced_message (
	subscriber_id text collate binary not null,
	event_id      text collate binary not null,
	position      integer not null,
	uuid          text not null,
	metadata      blob not null, -- JSON, with base64 for entries that are not UTF-8
	payload       blob not null,
	primary key (subscriber_id, event_id, position)
);

insert or ignore into main.idempotency_schema values (1);

-- Migrate
-- For Purge and Stats.
create index if not exists main.idempotency_claim_age on idempotency_claim (subscriber_id, claimed_at);

-- Of versions without numbers, whose Purge did not know subscribers.
drop index if exists main.idempotency_claim_claimed_at;

insert or ignore into main.idempotency_schema values (2);

-- Migrate
-- One row for each external call that idempotency.Call has made. It is committed before the call and keeps the answer.
create table if not exists main.idempotency_call (
	name       text collate binary not null,
	key        text collate binary not null,
	request    text not null, -- JSON
	answer     text,          -- JSON, null until it is known
	begun_at   text not null default (strftime('%Y-%m-%dT%H:%M:%fZ', 'now')), -- UTC
	attempts   integer not null default 1,
	holder     text not null, -- the only one who may call until held_until
	held_until text not null,
	primary key (name, key)
);

create index if not exists main.idempotency_call_open on idempotency_call (begun_at) where answer is null;

insert or ignore into main.idempotency_schema values (3);

-- Migrate
-- Why events were given up, for operators. Rows of events that are processed later no longer count.
create table if not exists main.idempotency_failure (
	subscriber_id text collate binary not null,
	event_id      text collate binary not null, -- empty for messages without one
	topic         text not null,
	outcome       text not null,
	error         text not null,
	failed_at     text not null default (strftime('%Y-%m-%dT%H:%M:%fZ', 'now')), -- UTC
	times         integer not null default 1,
	primary key (subscriber_id, event_id)
);

insert or ignore into main.idempotency_schema values (4);

-- Migrate
-- What people have changed with the operator page or the command, with one row for each event.
create table if not exists main.idempotency_change (
	event_id      text collate binary not null, -- or NAME/KEY of a call
	id            text not null, -- random
	subscriber_id text collate binary not null, -- empty for calls
	changed_at    text not null, -- UTC
	changed_by    text not null,
	action        text not null,
	position      text not null, -- at the broker, empty if unknown
	primary key (event_id, id)
);

create index if not exists main.idempotency_change_age on idempotency_change (subscriber_id, changed_at);

insert or ignore into main.idempotency_schema values (6);

-- Migrate
select 1 from pragma_table_info(?, 'main') where name = ?;

-- Migrate
-- Ordering keys are null for events that have none.
alter table main.idempotency_claim add column ordering_key blob;
alter table main.idempotency_failure add column ordering_key blob;
alter table main.idempotency_change add column ordering_key blob;

-- These describe the event that made the call, until its retention period ends.
alter table main.idempotency_call add column subscriber_id text collate binary;
alter table main.idempotency_call add column event_id text collate binary;
alter table main.idempotency_call add column ordering_key blob;

insert or ignore into main.idempotency_schema select 7 from pragma_table_info('idempotency_claim', 'main') where name = 'ordering_key';

-- Migrate
-- For the history of an ordering key. Failures need no index, since there are at most 1,000 for each subscriber.
create index if not exists main.idempotency_claim_history on idempotency_claim (ordering_key, claimed_at) where ordering_key is not null;
create index if not exists main.idempotency_change_history on idempotency_change (ordering_key, changed_at) where ordering_key is not null;
create index if not exists main.idempotency_call_history on idempotency_call (ordering_key, begun_at) where ordering_key is not null;

-- For Purge.
create index if not exists main.idempotency_call_age on idempotency_call (subscriber_id, begun_at) where subscriber_id is not null;

insert or ignore into main.idempotency_schema select 8 from pragma_table_info('idempotency_claim', 'main') where name = 'ordering_key';

-- Migrate
commit;

-- Migrate
select count(*) from main.idempotency_parked, main.idempotency_parked_name where id = 0 limit 1;

-- Migrate
select max(version) from main.idempotency_parked_version;

-- Open
select file from pragma_database_list where name = 'main';

-- Open
explain select c.claimed_at, c.topic, cast(c.fingerprint as blob), cast(c.ordering_key as blob), p.uuid, cast(p.metadata as blob), cast(p.payload as blob), 0
	from main.idempotency_claim c
	left join main.idempotency_produced_message p on p.subscriber_id = c.subscriber_id and p.event_id = c.event_id
	where c.subscriber_id = $1 and c.event_id = $2 order by p.position;

-- Open
explain insert into main.idempotency_claim (subscriber_id, event_id, topic, fingerprint, ordering_key) values ($1, $2, $3, $4, $5)
	on conflict (subscriber_id, event_id) do nothing returning claimed_at, false;

-- Open
explain insert into main.idempotency_produced_message (subscriber_id, event_id, position, uuid, metadata, payload)
	select $1, $2, cast($3 as integer) + p.n, p.uuid, p.metadata, p.payload
	from (select 1 as n, $4 as uuid, cast($5 as blob) as metadata, cast($6 as blob) as payload) p, main.idempotency_claim
	where subscriber_id = $1 and event_id = $2 and claimed_at = $7;

-- Open
explain delete from main.idempotency_produced_message where (subscriber_id, event_id) in (
	select json_extract(value, '$[0]'), json_extract(value, '$[1]') from json_each($1));

-- Migrate parking
-- One row for each name. Transactions that change its events take turns on this row. All times are microseconds since 1970.
create table if not exists main.idempotency_parked_name (
	name          text primary key,
	revision      bigint not null, -- grows with each turn
	events        bigint not null default 0,
	bytes         bigint not null default 0,
	served_at     bigint not null default 0,
	full_at       bigint not null default 0
);

-- One row for each parked event. The events of a key form a line, in which all but the first have the state "behind".
create table if not exists main.idempotency_parked (
	id            integer primary key autoincrement,
	name          text not null,
	line          text, -- hash of name and key, null if no event waits for this one
	place         bigint not null, -- the revision at which it was parked
	line_events   bigint not null default 0, -- totals of the line, in its first row
	line_bytes    bigint not null default 0,
	bytes         bigint not null,
	event_hash    text not null, -- of name and event ID
	content_hash  text not null, -- of subscriber ID and fingerprint, or else payload
	state         text not null,
	error_group   text not null,
	joined        bigint not null, -- the revision at which it joined the group
	attempts      bigint not null,
	failures      bigint not null, -- attempts that used up a retry
	despite_claim boolean not null,
	parked_at     bigint not null,
	failed_at     bigint not null,
	due_at        bigint not null,
	held_until    bigint not null default 0,
	leases        bigint not null default 0, -- since the last one that ended in order
	subscriber_id text not null,
	event_id      text not null, -- empty for messages without one
	error         blob,
	fingerprint   blob,
	topic         blob,
	event_key     blob,
	uuid          blob,
	context       blob,
	metadata      blob, -- JSON, with base64 for entries that are not UTF-8
	payload       blob
);

create index if not exists main.idempotency_parked_line on idempotency_parked (line, place);
create index if not exists main.idempotency_parked_event on idempotency_parked (event_hash);
create index if not exists main.idempotency_parked_due on idempotency_parked (name, state, due_at);
create index if not exists main.idempotency_parked_group on idempotency_parked (name, state, error_group, due_at);
