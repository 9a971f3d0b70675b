-- This command writes the file: UPDATE_GOLDEN=1 go test -run TestGolden ./...

-- List
select quote_ident(n.nspname) || '.', c.relname::text,
	(has_schema_privilege(n.oid, 'usage') and has_any_column_privilege(c.oid, 'select')) is not true,
	has_any_column_privilege(c.oid, 'insert') is true, has_column_privilege(c.oid, m.attnum, 'update') is true,
	exists (select from pg_attrdef d where d.adrelid = c.oid and d.adnum = t.attnum and d.adbin::text not like '%CONST %'),
	coalesce((select atttypid::regtype::text from pg_attribute where attrelid = c.oid and attname = 'payload'), '')
	from pg_class c join pg_namespace n on n.oid = c.relnamespace
	join pg_attribute o on o.attrelid = c.oid and o.attname = 'offset'
	join pg_attribute m on m.attrelid = c.oid and m.attname = 'metadata'
	join pg_attribute t on t.attrelid = c.oid and t.attname = 'created_at'
	where c.relname like 'idempotency%outbox' and c.relkind in ('r', 'p') and c.relpersistence <> 't' and (
	quote_ident(n.nspname) || '.' = $1 or not exists (select from pg_class where relnamespace = n.oid and relname = 'idempotency_claim')
	)
	union all select quote_ident(n.nspname) || '.', c.relname::text,
	(has_schema_privilege(n.oid, 'usage') and has_any_column_privilege(c.oid, 'select')) is not true, false, false, false, ''
	from pg_class c join pg_namespace n on n.oid = c.relnamespace
	join pg_attribute d on d.attrelid = c.oid and d.attname = 'due_at'
	where c.relname like 'idempotency%outbox_delayed' and c.relkind in ('r', 'p');

-- List
begin read write, isolation level read committed; set local enable_sort = off; set local jit = off;
	select set_config('synchronous_commit', 'on', true) where current_setting('synchronous_commit') in ('off', 'local');

-- List
set local lock_timeout = '1s'; set local enable_seqscan = off; set local statement_timeout = 0; set local bytea_output = 'hex';

-- List
select "offset" from shop.idempotency_outbox order by "offset" desc limit 1;

-- List
commit;

-- List
select "offset", to_json(created_at at time zone 'UTC') from shop.idempotency_outbox order by "offset" limit $1;

-- List
select id from shop.idempotency_outbox_aside order by id limit $1;

-- Message
select "offset", to_json(created_at at time zone 'UTC'), hashtextextended(concat(transaction_id, '/', "offset", '/', uuid), 0), case when length(payload) > 1048576 then substr(payload, 1, 262144) else payload end,
	case when length(payload) > 1048576 then substr(payload, length(payload) - 262144 + 1) end, coalesce(length(payload), 0)
	from shop.idempotency_outbox where "offset" > $1 and "offset" <= $2 order by 1 limit 1;

-- Discard
select "offset", coalesce(pg_column_size(payload), 0)
	from shop.idempotency_outbox where "offset" > $1 order by 1 limit $2;

-- Discard
select set_config('lock_timeout', '5s', true), set_config('enable_seqscan', 'off', true),
	set_config('statement_timeout', '0', true), case when current_setting('tcp_user_timeout') = '0' and version() like '%linux%' then left(
	set_config('tcp_user_timeout', '25000', false) || set_config('tcp_keepalives_idle', '10', false) || set_config('tcp_keepalives_interval', '5', false)
	|| case when current_setting('client_connection_check_interval', true) = '0' then set_config('client_connection_check_interval', '2000', false) else '' end,
	0) else '' end,
	pg_advisory_xact_lock(hashtextextended($1, 0));

-- Discard
with gone as (delete from shop.idempotency_outbox where "offset" = any (array(select unnest($1::text::bigint[])))
	and hashtextextended(concat(transaction_id, '/', "offset", '/', uuid), 0) = any (array(select unnest($2::text::bigint[]))) returning "offset", metadata), moved as (
	update shop.idempotency_outbox next set metadata = (jsonb_build_object('batch', leased."offset"::text) || leased.metadata::jsonb)::json
	from (select * from gone where (metadata ->> 'leased_until')::float8 > extract(epoch from clock_timestamp())
	order by (metadata ->> 'leased_until')::float8 desc limit 1) leased
	where next."offset" = (select "offset" from shop.idempotency_outbox
	where "offset" > leased."offset" and "offset" not in (select "offset" from gone)
	order by "offset" limit 1 for update skip locked)
	) select 1 from gone;

-- Discard with local times and without UPDATE
select "offset", to_json(created_at at time zone current_setting('TimeZone')) from shop.idempotency_outbox order by "offset" limit $1;

-- Discard with local times and without UPDATE
delete from shop.idempotency_outbox where "offset" = any (array(select unnest($1::text::bigint[])))
	and hashtextextended(concat(transaction_id, '/', "offset", '/', uuid), 0) = any (array(select unnest($2::text::bigint[])));

-- SelectTopic
select changed_by, to_json(changed_at) from shop.idempotency_change
	where event_id = $1 order by id limit 10000;

-- SelectTopic
select "offset", to_json(created_at at time zone current_setting('TimeZone')), payload, hashtextextended(concat(transaction_id, '/', "offset", '/', uuid), 0)
	from shop.idempotency_outbox where "offset" > $1 and "offset" <= $2 order by 1;

-- ScanForKey
select "offset" from shop.idempotency_outbox where "offset" > $1 order by 1 limit 1 offset $2;

-- ScanForKey
select "offset", to_json(created_at at time zone current_setting('TimeZone')), hashtextextended(concat(transaction_id, '/', "offset", '/', uuid), 0), case when length(payload) > 1048576 then substr(payload, 1, 262144) else payload end,
	case when length(payload) > 1048576 then substr(payload, length(payload) - 262144 + 1) end, coalesce(length(payload), 0)
	from shop.idempotency_outbox where "offset" > $1 and "offset" <= $2 and position($3::bytea in payload) > 0 order by 1;

-- ScanForKey
select id from shop.idempotency_outbox_aside where id > $1 order by 1 limit 1 offset $2;

-- ScanForKey
select id, to_json(created_at), hashtextextended(concat(id, '/', extract(epoch from created_at)), 0), case when length(envelope) > 1048576 then substr(envelope, 1, 262144) else envelope end,
	case when length(envelope) > 1048576 then substr(envelope, length(envelope) - 262144 + 1) end, coalesce(length(envelope), 0)
	from shop.idempotency_outbox_aside where id > $1 and id <= $2 and position($3::bytea in envelope) > 0 order by 1;
