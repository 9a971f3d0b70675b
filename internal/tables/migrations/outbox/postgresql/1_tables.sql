-- The table has the same columns as that of watermill-sql. Sessions differ in their time zones.
create table if not exists {table} (
	"offset" bigserial,
	uuid varchar(36) not null,
	created_at timestamp not null default timezone('UTC', now()),
	payload bytea,
	metadata json,
	transaction_id xid8 not null,
	primary key (transaction_id, "offset")
);

{unlessIndex {name}_offset_idx}create index if not exists {name}_offset_idx on {table} ("offset"){end};
