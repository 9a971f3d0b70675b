-- This command writes the file: UPDATE_GOLDEN=1 go test -run TestGolden ./...

-- List
set autocommit = 1, workload = 'olap';

-- List
show tables from `shop` like 'idempotency%outbox%';

-- List
set autocommit = 1, transaction_mode = 'MULTI', workload = 'OLTP';

-- List
/*M! set statement lock_wait_timeout = 1 for */ select /*+ SET_VAR(lock_wait_timeout = 1) */ id from `shop`.idempotency_outbox where envelope is not null order by id desc limit 1;

-- List
/*M! set statement lock_wait_timeout = 1 for */ select /*+ SET_VAR(lock_wait_timeout = 1) */ id, concat(created_at) from `shop`.idempotency_outbox order by id limit 10000;

-- List
/*M! set statement lock_wait_timeout = 1 for */ select /*+ SET_VAR(lock_wait_timeout = 1) */ id from `shop`.idempotency_outbox_aside order by id limit 10000;

-- Message
/*M! set statement lock_wait_timeout = 1 for */ select /*+ SET_VAR(lock_wait_timeout = 1) */ id, concat(created_at), coalesce(timestampdiff(microsecond, '2000-01-01', created_at), 0), envelope, null, 0
	from `shop`.idempotency_outbox where id > -1 and id <= 9223372036854775807 order by id limit 1;

-- Discard
/*M! set statement lock_wait_timeout = 1 for */ select /*+ SET_VAR(lock_wait_timeout = 1) */ id, concat(created_at) from `shop`.idempotency_outbox order by id limit 1;

-- Discard
/*M! set statement lock_wait_timeout = 1 for */ select /*+ SET_VAR(lock_wait_timeout = 1) */ id, length(envelope) from `shop`.idempotency_outbox where id > 6 order by id limit 1;

-- Discard
set transaction_mode = 'multi';
set session transaction isolation level read committed;
start transaction read write;

-- Discard
/*M! set statement sql_safe_updates = 0 for */ delete /*+ index(idempotency_outbox primary) */ from `shop`.idempotency_outbox
	where id in (7) and (id, coalesce(timestampdiff(microsecond, '2000-01-01', created_at), 0)) in ((7, 70));

-- Discard
commit;

-- Discard
set autocommit = 1, transaction_mode = 'MULTI', workload = 'OLTP';
set session transaction isolation level Repeatable Read;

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
/*M! set statement lock_wait_timeout = 1 for */ select /*+ SET_VAR(lock_wait_timeout = 1) */ id, concat(created_at), coalesce(timestampdiff(microsecond, '2000-01-01', created_at), 0), envelope, null, 0
	from `shop`.idempotency_outbox where id > 0 and id <= 9223372036854775807 and instr(envelope, _binary'"4711"') > 0 order by id limit 1000000;

-- ScanForKey
/*M! set statement lock_wait_timeout = 1 for */ select /*+ SET_VAR(lock_wait_timeout = 1) */ id from `shop`.idempotency_outbox_aside force index (primary) where id > 0 order by id limit 1 offset 4999;

-- ScanForKey
/*M! set statement lock_wait_timeout = 1 for */ select /*+ SET_VAR(lock_wait_timeout = 1) */ id, concat(created_at), coalesce(timestampdiff(microsecond, '2000-01-01', created_at), 0), envelope, null, 0
	from `shop`.idempotency_outbox_aside where id > 0 and id <= 9223372036854775807 and instr(envelope, _binary'"4711"') > 0 order by id limit 1000000;
