-- One row for each event that a subscriber has processed. It is inserted in the handler's transaction and never updated.
-- The "C" collation compares bytes, so an upgrade of the C library or ICU cannot reorder the index.
create table if not exists {schema}idempotency_claim (
	subscriber_id text collate "C" not null,
	event_id      text collate "C" not null,
	claimed_at    timestamptz not null default now(),
	topic         text not null,
	fingerprint   bytea,
	primary key (subscriber_id, event_id)
);

-- What the handler returned, until it is published.
create table if not exists {schema}idempotency_produced_message (
	subscriber_id text collate "C" not null,
	event_id      text collate "C" not null,
	position      integer not null,
	uuid          text not null,
	metadata      bytea not null, -- JSON, with base64 for entries that are not UTF-8
	payload       bytea not null,
	primary key (subscriber_id, event_id, position)
);

{firstVersion}
