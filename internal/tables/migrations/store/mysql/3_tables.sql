-- Without a database's name, identity tells tables apart, also after a failover.
create table if not exists {schema}idempotency_schema (
	version  integer primary key,
	identity char(36) character set ascii not null
) engine = InnoDB;

-- One row for each event that a subscriber has processed. It is inserted in the handler's transaction and never updated.
-- Collations and character sets would make one ID of several, so all texts are bytes, in UTF-8. Times are UTC.
create table if not exists {schema}idempotency_claim (
	subscriber_id varbinary(255) not null,
	event_id      varbinary(1024) not null,
	claimed_at    datetime(6) not null,
	topic         blob not null,
	fingerprint   blob,
	primary key (subscriber_id, event_id),
	key idempotency_claim_age (subscriber_id, claimed_at)
) engine = InnoDB, row_format = dynamic;

-- What the handler returned, until it is published.
create table if not exists {schema}idempotency_produced_message (
	subscriber_id varbinary(255) not null,
	event_id      varbinary(1024) not null,
	position      integer not null,
	uuid          blob not null,
	metadata      longblob not null, -- JSON, with base64 for entries that are not UTF-8
	payload       longblob not null,
	primary key (subscriber_id, event_id, position)
) engine = InnoDB, row_format = dynamic;

-- One row for each external call that idempotency.Call has made. It is committed before the call and keeps the answer.
create table if not exists {schema}idempotency_call (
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

{belowVersion 3}insert into {escapedSchema}idempotency_schema values (3, uuid()){end};
