-- This command writes the file: UPDATE_GOLDEN=1 go test -run TestGolden ./...

-- Update
select store.prefix from (
	select n.oid, quote_ident(n.nspname) || '.' as prefix from pg_class c join pg_namespace n on n.oid = c.relnamespace
	where c.relname = 'idempotency_claim' and (quote_ident(n.nspname) || '.' = $1 or pg_table_is_visible(c.oid))
	order by quote_ident(n.nspname) || '.' = $1 desc limit 1
	) store join pg_class log on log.relnamespace = store.oid and log.relname = 'idempotency_change'
	where has_table_privilege(log.oid, 'select') and has_table_privilege(log.oid, 'insert') and has_table_privilege(log.oid, 'delete');

-- Update
select id, changed_by, position, to_json(changed_at), to_json(clock_timestamp())
	from shop.idempotency_change where event_id = $1 and action = 'outbox-failure' order by changed_at desc, id limit 100;

-- Update
select hashtextextended(concat(transaction_id, '/', "offset", '/', uuid), 0) from shop.idempotency_outbox where "offset" = $1 limit 1;

-- Update
insert into shop.idempotency_change (event_id, id, changed_by, position, subscriber_id, action, changed_at)
	values ($1, $2, $3, $4, '', 'outbox-failure', clock_timestamp());

-- Update
delete from shop.idempotency_change where event_id = $1 and action = 'outbox-failure' and id = $2;

-- Owner
select changed_by from shop.idempotency_change where event_id = $1 and id = 'owner' limit 1;

-- Owner
insert into shop.idempotency_change (event_id, id, changed_by, position, subscriber_id, action, changed_at)
	values ($1, 'owner', $2, '', 'idempotency: outbox owner', 'idempotency: outbox owner', clock_timestamp());

-- ReplaceOwner
delete from shop.idempotency_change
	where event_id = $1 and id = 'owner' and changed_by = $2;
