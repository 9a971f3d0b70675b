-- Operators set messages aside here until they resend or discard them. Nothing forwards this table.
create table if not exists {table} (
	id         integer primary key, -- the message's number in the outbox
	created_at text not null,       -- UTC
	summary    blob not null,       -- JSON
	envelope   blob not null        -- JSON
);
