-- This command writes the file: UPDATE_GOLDEN=1 go test -run TestGolden ./...

-- List
select name from main.sqlite_master where type = 'table' and name like 'idempotency%outbox%';

-- List
select id from main.idempotency_outbox where envelope is not null order by id desc limit 1;

-- List
select id, created_at from main.idempotency_outbox order by id limit $1;

-- List
select id from main.idempotency_outbox_aside order by id limit $1;

-- Message
select id, created_at, coalesce(cast(round(julianday(created_at) * 86400000) as integer), 0), case when length(envelope) > 1048576 and typeof(envelope) = 'blob' then substr(envelope, 1, 262144) else envelope end,
	case when length(envelope) > 1048576 and typeof(envelope) = 'blob' then substr(envelope, length(envelope) - 262144 + 1) end, coalesce(length(envelope), 0) from main.idempotency_outbox where id > $1 and id <= $2 order by id limit 1;

-- Discard
select id, length(envelope) from main.idempotency_outbox where id > $1 order by id limit $2;

-- Discard
pragma main.synchronous = full; pragma query_only = off; begin immediate; savepoint idempotency_claim;

-- Discard
delete from main.idempotency_outbox where id in (7) and (id, coalesce(cast(round(julianday(created_at) * 86400000) as integer), 0)) in (values (7, 70));

-- Discard
commit;

-- SelectTopic
select changed_by, changed_at from main.idempotency_change
	where event_id = $1 order by id limit 10000;

-- SelectTopic
select id, created_at, envelope, coalesce(cast(round(julianday(created_at) * 86400000) as integer), 0) from main.idempotency_outbox where id > $1 and id <= $2 order by id;

-- ScanForKey
select id from main.idempotency_outbox where id > $1 order by id limit 1 offset $2;

-- ScanForKey
select id, created_at, coalesce(cast(round(julianday(created_at) * 86400000) as integer), 0), case when length(envelope) > 1048576 and typeof(envelope) = 'blob' then substr(envelope, 1, 262144) else envelope end,
	case when length(envelope) > 1048576 and typeof(envelope) = 'blob' then substr(envelope, length(envelope) - 262144 + 1) end, coalesce(length(envelope), 0)
	from main.idempotency_outbox where id > $1 and id <= $2 and instr(cast(envelope as blob), $3) > 0 order by id;

-- ScanForKey
select id from main.idempotency_outbox_aside where id > $1 order by id limit 1 offset $2;

-- ScanForKey
select id, created_at, coalesce(cast(round(julianday(created_at) * 86400000) as integer), 0), case when length(envelope) > 1048576 and typeof(envelope) = 'blob' then substr(envelope, 1, 262144) else envelope end,
	case when length(envelope) > 1048576 and typeof(envelope) = 'blob' then substr(envelope, length(envelope) - 262144 + 1) end, coalesce(length(envelope), 0)
	from main.idempotency_outbox_aside where id > $1 and id <= $2 and instr(cast(envelope as blob), $3) > 0 order by id;
