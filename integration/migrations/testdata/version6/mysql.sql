-- +goose Up

-- These are tables of github.com/watermill-idempotency/idempotency. Tables that exist keep their rows.
-- After an update of that library, run "idempotency write-migrations" again, with the same schema and outboxes.

-- Without a database's name, identity tells tables apart, also after a failover.
create table if not exists idempotency_schema (
	version  integer primary key,
	identity char(36) character set ascii not null
) engine = InnoDB;

-- One row for each event that a subscriber has processed. It is inserted in the handler's transaction and never updated.
-- Collations and character sets would make one ID of several, so all texts are bytes, in UTF-8. Times are UTC.
create table if not exists idempotency_claim (
	subscriber_id varbinary(255) not null,
	event_id      varbinary(1024) not null,
	claimed_at    datetime(6) not null,
	topic         blob not null,
	fingerprint   blob,
	primary key (subscriber_id, event_id),
	key idempotency_claim_age (subscriber_id, claimed_at)
) engine = InnoDB, row_format = dynamic;

-- What the handler returned, until it is published.
create table if not exists idempotency_produced_message (
	subscriber_id varbinary(255) not null,
	event_id      varbinary(1024) not null,
	position      integer not null,
	uuid          blob not null,
	metadata      longblob not null, -- JSON, with base64 for entries that are not UTF-8
	payload       longblob not null,
	primary key (subscriber_id, event_id, position)
) engine = InnoDB, row_format = dynamic;

-- One row for each external call that idempotency.Call has made. It is committed before the call and keeps the answer.
create table if not exists idempotency_call (
	name       varbinary(255) not null,
	call_key   varbinary(1024) not null,
	request    longblob not null, -- JSON
	answer     longblob,          -- JSON, null until it is known
	begun_at   datetime(6) not null,
	attempts   integer not null default 1,
	holder     blob not null, -- the only one who may call until held_until
	held_until datetime(6) not null,
	primary key (name, call_key),
	key idempotency_call_open (begun_at)
) engine = InnoDB, row_format = dynamic;

set @step = if((select max(version) from idempotency_schema) >= 3, 'do 0',
	'insert into idempotency_schema values (3, uuid())');
prepare step from @step;
execute step;

-- Why events were given up, for operators. Rows of events that are processed later no longer count.
create table if not exists idempotency_failure (
	subscriber_id varbinary(255) not null,
	event_id      varbinary(1024) not null, -- empty for messages without one
	topic         blob not null,
	outcome       varbinary(20) not null,
	error         blob not null,
	failed_at     datetime(6) not null,
	times         integer not null default 1,
	primary key (subscriber_id, event_id)
) engine = InnoDB, row_format = dynamic;

update idempotency_schema set version = 4 where version = 3;

-- Answered calls are never deleted, and MySQL has no partial indexes. The first byte of the answer keeps open calls together.
set @step = if((select max(version) from idempotency_schema) >= 5, 'do 0',
	'create index idempotency_call_unanswered on idempotency_call (answer(1), begun_at)');
prepare step from @step;
execute step;

-- The server could prefer this index for its order, and read all calls.
set @step = if((select max(version) from idempotency_schema) >= 5, 'do 0',
	'drop index idempotency_call_open on idempotency_call');
prepare step from @step;
execute step;

update idempotency_schema set version = 5 where version = 4;

-- What people have changed with the operator page or the command, with one row for each event.
create table if not exists idempotency_change (
	event_id      varbinary(1790) not null, -- or NAME/KEY of a call
	id            varbinary(32) not null, -- random
	subscriber_id varbinary(255) not null, -- empty for calls and outboxes
	changed_at    datetime(6) not null,
	changed_by    blob not null,
	action        varbinary(32) not null,
	position      blob not null, -- at the broker or in an outbox, empty if unknown
	primary key (event_id, id),
	key idempotency_change_age (subscriber_id, changed_at)
) engine = InnoDB, row_format = dynamic;

update idempotency_schema set version = 6 where version = 5;

-- One row for each name. Transactions that change its events take turns on this row. All times are microseconds since 1970.
create table if not exists idempotency_parked_name (
	name          varbinary(255) primary key,
	revision      bigint not null, -- grows with each turn
	events        bigint not null default 0,
	bytes         bigint not null default 0,
	served_at     bigint not null default 0,
	full_at       bigint not null default 0
) engine = InnoDB, row_format = dynamic;

-- One row for each parked event. The events of a key form a line, in which all but the first have the state "behind".
create table if not exists idempotency_parked (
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
