-- This command writes the file: UPDATE_GOLDEN=1 go test -run TestGolden ./...

-- Update
/*M! set statement lock_wait_timeout = 1 for */ select /*+ SET_VAR(lock_wait_timeout = 1) */ id, changed_by, position, concat(changed_at), concat(utc_timestamp(6))
	from `shop`.idempotency_change where shard_key = '0' and event_id = $1 and action = 'outbox-failure' order by changed_at desc, id limit 100;

-- Update
/*M! set statement lock_wait_timeout = 1 for */ select /*+ SET_VAR(lock_wait_timeout = 1) */ coalesce(timestampdiff(microsecond, '2000-01-01', created_at), 0) from `shop`.idempotency_outbox where id = $1 limit 1;

-- Update
insert into `shop`.idempotency_change (shard_key, event_id, id, changed_by, position, subscriber_id, action, changed_at)
	values ('0', $1, $2, $3, $4, '', 'outbox-failure', utc_timestamp(6));

-- Update
delete from `shop`.idempotency_change where shard_key = '0' and event_id = $1 and action = 'outbox-failure' and id = $2;

-- Owner
/*M! set statement lock_wait_timeout = 1 for */ select /*+ SET_VAR(lock_wait_timeout = 1) */ changed_by from `shop`.idempotency_change where shard_key = '0' and event_id = $1 and id = 'owner' limit 1;

-- Owner
insert into `shop`.idempotency_change (shard_key, event_id, id, changed_by, position, subscriber_id, action, changed_at)
	values ('0', $1, 'owner', $2, '', 'idempotency: outbox owner', 'idempotency: outbox owner', utc_timestamp(6));

-- ReplaceOwner
delete from `shop`.idempotency_change
	where shard_key = '0' and event_id = $1 and id = 'owner' and changed_by = $2;
