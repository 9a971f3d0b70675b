-- Operators set messages aside here until they resend or discard them. Nothing forwards this table.
create table if not exists {table} (
	id         bigint primary key,   -- the message's number in the outbox
	created_at datetime(6) not null, -- UTC
	summary    longblob not null,    -- JSON
	envelope   longblob not null     -- JSON
) engine = InnoDB, row_format = dynamic;
