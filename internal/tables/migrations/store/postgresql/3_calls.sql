-- One row for each external call that idempotency.Call has made. It is committed before the call and keeps the answer.
create table if not exists {schema}idempotency_call (
	name       text collate "C" not null,
	key        text collate "C" not null,
	request    text not null, -- JSON
	answer     text,          -- JSON, null until it is known
	begun_at   timestamptz not null default now(),
	attempts   integer not null default 1,
	holder     text not null, -- the only one who may call until held_until
	held_until timestamptz not null,
	primary key (name, key)
);

{unlessIndex idempotency_call_open}create index if not exists idempotency_call_open on {schema}idempotency_call (begun_at) where answer is null{end};
