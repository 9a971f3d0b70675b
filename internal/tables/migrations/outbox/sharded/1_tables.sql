-- A sequence of Vitess fills the ID. With auto_increment, two shards would use the same one, and the outbox would delete both messages.
create table {table} (
	id         bigint primary key,
	shard_key  varbinary(255) not null,
	created_at datetime(6) not null,
	envelope   longblob not null,
	size       integer default (length(envelope))
) engine = InnoDB, row_format = dynamic;

-- The lease has a row of its own. Locks on messages would wait for handlers that have not committed yet.
create table {table}_lease (
	id         integer primary key,
	message_id bigint not null, -- the first one of the batch
	held_until datetime(6) not null
) engine = InnoDB;

insert into {table}_lease (id, message_id, held_until) values (1, 0, utc_timestamp(6));
