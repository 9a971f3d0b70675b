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
