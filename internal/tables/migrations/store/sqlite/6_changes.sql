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
