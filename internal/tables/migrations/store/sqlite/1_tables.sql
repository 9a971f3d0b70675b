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
