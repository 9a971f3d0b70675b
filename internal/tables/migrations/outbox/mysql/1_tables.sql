create table if not exists {table} (
	id         bigint auto_increment primary key,
	created_at datetime(6) not null, -- UTC
	envelope   longblob not null,    -- JSON
	size       integer {computed length(envelope)}
) engine = InnoDB, row_format = dynamic;

-- The lease has a row of its own. Locks on messages would wait for handlers that have not committed yet.
create table if not exists {table}_lease (
	id         integer primary key,
	message_id bigint not null, -- the first one of the batch
	held_until datetime(6) not null
) engine = InnoDB;

insert ignore into {table}_lease (id, message_id, held_until) values (1, 0, utc_timestamp(6));
