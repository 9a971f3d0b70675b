-- One row for each name. Transactions that change its events take turns on this row. All times are microseconds since 1970.
create table if not exists {schema}idempotency_parked_name (
	name          text primary key,
	revision      bigint not null, -- grows with each turn
	events        bigint not null default 0,
	bytes         bigint not null default 0,
	served_at     bigint not null default 0,
	full_at       bigint not null default 0
);

-- One row for each parked event. The events of a key form a line, in which all but the first have the state "behind".
create table if not exists {schema}idempotency_parked (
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

create index if not exists {schema}idempotency_parked_line on idempotency_parked (line, place);
create index if not exists {schema}idempotency_parked_event on idempotency_parked (event_hash);
create index if not exists {schema}idempotency_parked_due on idempotency_parked (name, state, due_at);
create index if not exists {schema}idempotency_parked_group on idempotency_parked (name, state, error_group, due_at);
