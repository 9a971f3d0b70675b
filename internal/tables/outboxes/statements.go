package outboxes

// A stamp is a bigint that distinguishes messages with the same number. Numbers repeat if a sequence falls behind, as after a move of
// the database or a failover. So each statement that deletes a message also names its stamp.
const (
	PostgreSQLStamp = `hashtextextended(concat(transaction_id, '/', "offset", '/', uuid), 0)`
	MySQLStamp      = `coalesce(timestampdiff(microsecond, '2000-01-01', created_at), 0)`
	SQLiteStamp     = `coalesce(cast(round(julianday(created_at) * 86400000) as integer), 0)`
)

// Statements are the texts that differ between dialects. Each call fills in their marks, because outboxes come and go.
type Statements struct {
	findOutboxes, firstMessages, lastNumber, readMessage, discardMessage string
	// Only PostgreSQL has these statements.
	beforeRead, lockOutbox, discardAndKeepLease string
	// Only MySQL has this statement.
	insertColumns string
}

var postgreSQLStatements = Statements{
	// The functions return null for a table that is being dropped. A default in UTC has a constant, the name of the zone. This query reads
	// the raw default, because pg_get_expr would wait for a locked table.
	findOutboxes: `select quote_ident(n.nspname) || '.', c.relname::text,
			(has_schema_privilege(n.oid, 'usage') and has_any_column_privilege(c.oid, 'select')) is not true,
			has_any_column_privilege(c.oid, 'insert') is true, has_column_privilege(c.oid, m.attnum, 'update') is true,
			exists (select from pg_attrdef d where d.adrelid = c.oid and d.adnum = t.attnum and d.adbin::text not like '%CONST %')
		from pg_class c join pg_namespace n on n.oid = c.relnamespace
		join pg_attribute o on o.attrelid = c.oid and o.attname = 'offset'
		join pg_attribute m on m.attrelid = c.oid and m.attname = 'metadata'
		join pg_attribute t on t.attrelid = c.oid and t.attname = 'created_at'
		where c.relname like 'idempotency%outbox' and c.relkind in ('r', 'p') and c.relpersistence <> 't' and (
			quote_ident(n.nspname) || '.' = $1 or not exists (select from pg_class where relnamespace = n.oid and relname = 'idempotency_claim')
		)`,
	// A locked outbox must leave time for the others. With the statistics of an empty table, the server would scan the whole backlog.
	beforeRead:    `set local lock_timeout = '1s'; set local enable_seqscan = off; set local bytea_output = 'hex'`,
	firstMessages: `select "offset", to_json(created_at at time zone {zone}) from {table} order by "offset" limit $1`,
	lastNumber:    `select "offset" from {table} order by "offset" desc limit 1`,
	readMessage: `select "offset", to_json(created_at at time zone {zone}), payload, ` + PostgreSQLStamp + `
		from {table} where "offset" >= $1 and "offset" <= $2 order by "offset" limit 1`,

	// Forwarders take this lock before they take or renew the lease.
	lockOutbox: `select set_config('lock_timeout', '5s', true), set_config('enable_seqscan', 'off', true),
		pg_advisory_xact_lock(hashtextextended($1, 0))`,
	discardMessage: `delete from {table} where "offset" = $1 and ` + PostgreSQLStamp + ` = $2`,
	// The lease moves to the next message, because a second instance would otherwise publish what the holder has in memory. The holder
	// finds it by the field batch. A forwarder that has locked a message is deleting it, and may wait for lockOutbox.
	discardAndKeepLease: `with gone as (delete from {table} where "offset" = $1 and ` + PostgreSQLStamp + ` = $2 returning "offset", metadata), moved as (
			update {table} next set metadata = (jsonb_build_object('batch', gone."offset"::text) || gone.metadata::jsonb)::json from gone
			where (gone.metadata ->> 'leased_until')::float8 > extract(epoch from clock_timestamp())
				and next."offset" = (select "offset" from {table} where "offset" > $1 order by "offset" limit 1 for update skip locked)
		) select 1 from gone`,
}

// selectBriefly waits one second for a locked table. MariaDB heeds the first comment, and MySQL the second.
const selectBriefly = `/*M! set statement lock_wait_timeout = 1 for */ select /*+ SET_VAR(lock_wait_timeout = 1) */ `

// Each select has a limit, which overrides sql_select_limit of the session. The condition of lastNumber fails on a table that has only the
// name of an outbox.
var mySQLStatements = Statements{
	findOutboxes: `select table_schema, table_name from information_schema.tables
		where table_name like 'idempotency%outbox' or table_name = 'idempotency_claim' limit 1000000`,
	insertColumns:  `show full columns from {table} where privileges like '%insert%'`,
	firstMessages:  selectBriefly + `id, concat(created_at) from {table} order by id limit $1`,
	lastNumber:     selectBriefly + `id from {table} where envelope is not null order by id desc limit 1`,
	readMessage:    selectBriefly + `id, concat(created_at), envelope, ` + MySQLStamp + ` from {table} where id >= $1 and id <= $2 order by id limit 1`,
	discardMessage: `delete from {table} where id = $1 and ` + MySQLStamp + ` = $2`,
}

var sqliteStatements = Statements{
	findOutboxes:   `select name from main.sqlite_master where type = 'table' and name like 'idempotency%outbox'`,
	firstMessages:  `select id, created_at from {table} order by id limit $1`,
	lastNumber:     `select id from {table} where envelope is not null order by id desc limit 1`,
	readMessage:    `select id, created_at, envelope, ` + SQLiteStamp + ` from {table} where id >= $1 and id <= $2 order by id limit 1`,
	discardMessage: `delete from {table} where id = $1 and ` + SQLiteStamp + ` = $2`,
}
