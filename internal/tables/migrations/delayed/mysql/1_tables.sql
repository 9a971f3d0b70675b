-- Delayed messages wait here until they are due, and then move to the outbox. Instances without
-- outbox.WithDelays never read this table, so they cannot send a message early.
create table if not exists {table} (
	id       bigint auto_increment primary key,
	due_at   datetime(6) not null, -- UTC
	envelope longblob not null,    -- JSON
	index due (due_at, id)
) engine = InnoDB, row_format = dynamic;
