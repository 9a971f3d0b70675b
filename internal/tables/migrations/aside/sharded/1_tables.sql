-- Operators set messages aside here until they resend or discard them. Nothing forwards this table.
create table {table} (
	id         bigint primary key, -- the message's number in the outbox
	shard_key  varbinary(255) not null,
	created_at datetime(6) not null,
	summary    longblob not null,
	envelope   longblob not null
) engine = InnoDB, row_format = dynamic;
