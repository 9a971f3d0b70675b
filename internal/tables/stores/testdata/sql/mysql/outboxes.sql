-- This command writes the file: UPDATE_GOLDEN=1 go test -run TestGolden ./...

-- List
show tables from `shop` like 'idempotency%outbox%';

-- List
select table_schema, table_name from information_schema.tables
	where table_name like 'idempotency%outbox%' or table_name = 'idempotency_claim' limit 1000000;

-- List
/*M! set statement lock_wait_timeout = 1 for */ select /*+ SET_VAR(lock_wait_timeout = 1) */ id from `shop`.idempotency_outbox where envelope is not null order by id desc limit 1;

-- List
/*M! set statement lock_wait_timeout = 1 for */ select /*+ SET_VAR(lock_wait_timeout = 1) */ id, concat(created_at) from `shop`.idempotency_outbox order by id limit 10000;

-- List
/*M! set statement lock_wait_timeout = 1 for */ select /*+ SET_VAR(lock_wait_timeout = 1) */ id from `shop`.idempotency_outbox_aside order by id limit 10000;

-- Message
/*M! set statement lock_wait_timeout = 1 for */ select /*+ SET_VAR(lock_wait_timeout = 1) */ id, concat(created_at), coalesce(timestampdiff(microsecond, '2000-01-01', created_at), 0), case when length(envelope) > 1048576 then substr(envelope, 1, 262144) else envelope end,
	case when length(envelope) > 1048576 then substr(envelope, length(envelope) - 262144 + 1) end, coalesce(length(envelope), 0)
	from `shop`.idempotency_outbox where id > -1 and id <= 9223372036854775807 order by id limit 1;

-- Discard
/*M! set statement lock_wait_timeout = 1 for */ select /*+ SET_VAR(lock_wait_timeout = 1) */ id, concat(created_at) from `shop`.idempotency_outbox order by id limit 1;

-- Discard
/*M! set statement lock_wait_timeout = 1 for */ select /*+ SET_VAR(lock_wait_timeout = 1) */ id, length(envelope) from `shop`.idempotency_outbox where id > 6 order by id limit 1;

-- Discard
do 0;
set timestamp = default, completion_type = default, autocommit = 1;
set transaction isolation level read committed;
start transaction read write;

-- Discard
/*M! set statement sql_safe_updates = 0 for */ delete /*+ SET_VAR(sql_safe_updates = 0) */ `shop`.idempotency_outbox from (select 7 as id, 70 as stamp) batch straight_join `shop`.idempotency_outbox force index (primary)
	where `shop`.idempotency_outbox.id = batch.id and coalesce(timestampdiff(microsecond, '2000-01-01', created_at), 0) = batch.stamp;

-- Discard
commit;

-- SelectTopic
select changed_by, concat(changed_at) from `shop`.idempotency_change
	where event_id = _binary'idempotency: ordering key' order by id limit 10000;

-- SelectTopic
/*M! set statement lock_wait_timeout = 1 for */ select /*+ SET_VAR(lock_wait_timeout = 1) */ id, length(envelope) from `shop`.idempotency_outbox where id > 0 order by id limit 1000;

-- SelectTopic
/*M! set statement lock_wait_timeout = 1 for */ select /*+ SET_VAR(lock_wait_timeout = 1) */ id, concat(created_at), envelope, coalesce(timestampdiff(microsecond, '2000-01-01', created_at), 0)
	from `shop`.idempotency_outbox where id > 0 and id <= 7 order by id limit 1000000;

-- ScanForKey
/*M! set statement lock_wait_timeout = 1 for */ select /*+ SET_VAR(lock_wait_timeout = 1) */ id from `shop`.idempotency_outbox force index (primary) where id > 0 order by id limit 1 offset 4999;

-- ScanForKey
/*M! set statement lock_wait_timeout = 1 for */ select /*+ SET_VAR(lock_wait_timeout = 1) */ id, concat(created_at), coalesce(timestampdiff(microsecond, '2000-01-01', created_at), 0), case when length(envelope) > 1048576 then substr(envelope, 1, 262144) else envelope end,
	case when length(envelope) > 1048576 then substr(envelope, length(envelope) - 262144 + 1) end, coalesce(length(envelope), 0)
	from `shop`.idempotency_outbox where id > 0 and id <= 9223372036854775807 and instr(envelope, _binary'"4711"') > 0 order by id limit 1000000;

-- ScanForKey
/*M! set statement lock_wait_timeout = 1 for */ select /*+ SET_VAR(lock_wait_timeout = 1) */ id from `shop`.idempotency_outbox_aside force index (primary) where id > 0 order by id limit 1 offset 4999;

-- ScanForKey
/*M! set statement lock_wait_timeout = 1 for */ select /*+ SET_VAR(lock_wait_timeout = 1) */ id, concat(created_at), coalesce(timestampdiff(microsecond, '2000-01-01', created_at), 0), case when length(envelope) > 1048576 then substr(envelope, 1, 262144) else envelope end,
	case when length(envelope) > 1048576 then substr(envelope, length(envelope) - 262144 + 1) end, coalesce(length(envelope), 0)
	from `shop`.idempotency_outbox_aside where id > 0 and id <= 9223372036854775807 and instr(envelope, _binary'"4711"') > 0 order by id limit 1000000;
