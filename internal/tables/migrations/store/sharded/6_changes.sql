-- What people have changed with the operator page or the command, with one row for each event.
create table if not exists {schema}idempotency_change (
	event_id      varbinary(1790) not null, -- or NAME/KEY of a call
	id            varbinary(32) not null, -- random
	subscriber_id varbinary(255) not null, -- empty for calls and outboxes
	shard_key     varbinary(255) not null, -- always 0, because people make few changes
	changed_at    datetime(6) not null,
	changed_by    blob not null,
	action        varbinary(32) not null,
	position      blob not null, -- at the broker or in an outbox, empty if unknown
	primary key (event_id, id),
	key idempotency_change_age (subscriber_id, changed_at)
) engine = InnoDB, row_format = dynamic;
