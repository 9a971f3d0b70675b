-- Operators discard a message by its ID. Without autoincrement, a later message could get the same one.
create table if not exists {table} (
	id         integer primary key autoincrement,
	created_at text not null default (strftime('%Y-%m-%dT%H:%M:%fZ', 'now')),
	envelope   blob not null -- JSON
);

-- This table has one row while an instance forwards, or after it has crashed.
create table if not exists {table}_lease (
	holder     integer primary key, -- the first message of the batch, or a negative number for an instance with ordering keys
	held_until text not null
);
