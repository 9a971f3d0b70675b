-- These are MySQL's tables with the column shard_key, which takes the vindex of your own tables. An event ID ends with its shard key,
-- so primary keys stay unique when shards merge.
create table if not exists {schema}idempotency_schema (
	version   integer primary key,
	identity  char(36) character set ascii not null,
	shard_key varbinary(255) not null
) engine = InnoDB;

create table if not exists {schema}idempotency_claim (
	subscriber_id varbinary(255) not null,
	event_id      varbinary(1790) not null,
	shard_key     varbinary(255) not null,
	claimed_at    datetime(6) not null,
	topic         blob not null,
	fingerprint   blob,
	primary key (subscriber_id, event_id),
	key idempotency_claim_age (subscriber_id, claimed_at)
) engine = InnoDB, row_format = dynamic;

create table if not exists {schema}idempotency_produced_message (
	subscriber_id varbinary(255) not null,
	event_id      varbinary(1790) not null,
	shard_key     varbinary(255) not null,
	position      integer not null,
	uuid          blob not null,
	metadata      longblob not null,
	payload       longblob not null,
	primary key (subscriber_id, event_id, position)
) engine = InnoDB, row_format = dynamic;

create table if not exists {schema}idempotency_failure (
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

-- Events on different shards may ask for the same call, so call_key has a vindex of its own.
create table if not exists {schema}idempotency_call (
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

insert into {schema}idempotency_schema (version, identity, shard_key) values (5, uuid(), '0');
