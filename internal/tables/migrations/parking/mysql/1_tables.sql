-- One row for each name. Transactions that change its events take turns on this row. All times are microseconds since 1970.
create table if not exists {schema}idempotency_parked_name (
	name          varbinary(255) primary key,
	revision      bigint not null, -- grows with each turn
	events        bigint not null default 0,
	bytes         bigint not null default 0,
	served_at     bigint not null default 0,
	full_at       bigint not null default 0
) engine = InnoDB, row_format = dynamic;

-- One row for each parked event. The events of a key form a line, in which all but the first have the state "behind".
create table if not exists {schema}idempotency_parked (
	id            bigint auto_increment primary key,
	name          varbinary(255) not null,
	line          varbinary(32), -- hash of name and key, null if no event waits for this one
	place         bigint not null, -- the revision at which it was parked
	line_events   bigint not null default 0, -- totals of the line, in its first row
	line_bytes    bigint not null default 0,
	bytes         bigint not null,
	event_hash    varbinary(32) not null, -- of name and event ID
	content_hash  varbinary(32) not null, -- of subscriber ID and fingerprint, or else payload
	state         varbinary(32) not null,
	error_group   varbinary(32) not null,
	joined        bigint not null, -- the revision at which it joined the group
	attempts      bigint not null,
	failures      bigint not null, -- attempts that used up a retry
	despite_claim boolean not null,
	parked_at     bigint not null,
	failed_at     bigint not null,
	due_at        bigint not null,
	held_until    bigint not null default 0,
	leases        bigint not null default 0, -- since the last one that ended in order
	subscriber_id varbinary(255) not null,
	event_id      varbinary(1024) not null, -- empty for messages without one
	error         longblob,
	fingerprint   longblob,
	topic         longblob,
	event_key     longblob,
	uuid          longblob,
	context       longblob,
	metadata      longblob, -- JSON, with base64 for entries that are not UTF-8
	payload       longblob,
	key idempotency_parked_line (line, place),
	key idempotency_parked_event (event_hash),
	key idempotency_parked_due (name, state, due_at),
	key idempotency_parked_group (name, state, error_group, due_at)
) engine = InnoDB, row_format = dynamic;
