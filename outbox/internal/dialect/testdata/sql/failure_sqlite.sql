-- This command writes the file: UPDATE_GOLDEN=1 go test -run TestGolden ./...

-- Update
select id, changed_by, position, changed_at, strftime('%Y-%m-%dT%H:%M:%fZ', 'now')
	from main.idempotency_change where event_id = $1 and action = 'outbox-failure' order by changed_at desc, id limit 100;

-- Update
select coalesce(cast(round(julianday(created_at) * 86400000) as integer), 0) from main.idempotency_outbox where id = $1 limit 1;

-- Update
insert into main.idempotency_change (event_id, id, changed_by, position, subscriber_id, action, changed_at)
	values ($1, $2, $3, $4, '', 'outbox-failure', strftime('%Y-%m-%dT%H:%M:%fZ', 'now'));

-- Update
delete from main.idempotency_change where event_id = $1 and action = 'outbox-failure' and id = $2;

-- Owner
select changed_by from main.idempotency_change where event_id = $1 and id = 'owner' limit 1;

-- Owner
insert into main.idempotency_change (event_id, id, changed_by, position, subscriber_id, action, changed_at)
	values ($1, 'owner', $2, '', 'idempotency: outbox owner', 'idempotency: outbox owner', strftime('%Y-%m-%dT%H:%M:%fZ', 'now'));

-- ReplaceOwner
delete from main.idempotency_change
	where event_id = $1 and id = 'owner' and changed_by = $2;
