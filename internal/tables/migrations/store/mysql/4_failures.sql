-- Why events were given up, for operators. Rows of events that are processed later no longer count.
create table if not exists {schema}idempotency_failure (
	subscriber_id varbinary(255) not null,
	event_id      varbinary(1024) not null, -- empty for messages without one
	topic         blob not null,
	outcome       varbinary(20) not null,
	error         blob not null,
	failed_at     datetime(6) not null,
	times         integer not null default 1,
	primary key (subscriber_id, event_id)
) engine = InnoDB, row_format = dynamic;
