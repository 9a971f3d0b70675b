-- +goose Up

-- These are tables of github.com/watermill-idempotency/idempotency. Tables that exist keep their rows.
-- After an update of that library, run "idempotency write-migrations" again, with the same schema and outboxes.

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

-- For Purge and Stats.
create index if not exists main.idempotency_claim_age on idempotency_claim (subscriber_id, claimed_at);

-- Of versions without numbers, whose Purge did not know subscribers.
drop index if exists main.idempotency_claim_claimed_at;

insert or ignore into main.idempotency_schema values (2);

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

-- One row for each name. Transactions that change its events take turns on this row. All times are microseconds since 1970.
create table if not exists idempotency_parked_name (
	name          text primary key,
	revision      bigint not null, -- grows with each turn
	events        bigint not null default 0,
	bytes         bigint not null default 0,
	served_at     bigint not null default 0,
	full_at       bigint not null default 0
);

-- One row for each parked event. The events of a key form a line, in which all but the first have the state "behind".
create table if not exists idempotency_parked (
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

create index if not exists idempotency_parked_line on idempotency_parked (line, place);
create index if not exists idempotency_parked_event on idempotency_parked (event_hash);
create index if not exists idempotency_parked_due on idempotency_parked (name, state, due_at);
create index if not exists idempotency_parked_group on idempotency_parked (name, state, error_group, due_at);
