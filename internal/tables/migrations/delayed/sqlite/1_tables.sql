-- Delayed messages wait here until they are due, and then move to the outbox. Instances without
-- outbox.WithDelays never read this table, so they cannot send a message early.
create table if not exists {table} (
	id       integer primary key autoincrement,
	due_at   text not null, -- UTC, such as 2030-01-31T12:00:00.000Z
	envelope blob not null, -- JSON
	unique (due_at, id)
);
