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
