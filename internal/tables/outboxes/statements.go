package outboxes

// These SQL expressions compute a message's stamp, a bigint that distinguishes messages with the
// same number. Numbers can be reused when a sequence falls behind, for example after a failover or
// after the database is moved. Every statement that deletes a message therefore checks its stamp
// too.
const (
	PostgreSQLStamp = `hashtextextended(concat(transaction_id, '/', "offset", '/', uuid), 0)`
	MySQLStamp      = `coalesce(timestampdiff(microsecond, '2000-01-01', created_at), 0)`
	SQLiteStamp     = `coalesce(cast(round(julianday(created_at) * 86400000) as integer), 0)`
)

// Statements holds the SQL for one dialect. Outboxes can be created and dropped at any time, so
// placeholders such as {table} are filled in on every call.
type Statements struct {
	// findOutboxes searches the catalog for outboxes and their tables of delayed messages. Its
	// arguments and columns depend on the dialect.
	findOutboxes string

	// firstMessages returns the number and creation time of the first $1 messages.
	firstMessages string

	// lastNumber returns the highest message number, or no row if the outbox is empty.
	lastNumber string

	// readMessage returns the first message whose number is between $1 and $2, inclusive. The
	// columns are its number, creation time, envelope and stamp.
	readMessage string

	// discardMessage deletes the message with number $1 and stamp $2.
	discardMessage string

	// nextDelayed returns the ID and due time of the first delayed message, the database's time,
	// and the number of delayed messages, up to $1. It returns no row if there are none.
	nextDelayed string

	// beforeRead configures the transaction that a query runs in. It's only set on PostgreSQL.
	beforeRead string

	// lockOutbox takes the advisory lock that forwarders take before they acquire or renew the
	// lease on the table $1. It's only set on PostgreSQL.
	lockOutbox string

	// discardAndKeepLease is like discardMessage, but preserves a forwarder's lease that's stored
	// on the message. It's only set on PostgreSQL.
	discardAndKeepLease string

	// insertColumns lists the columns that the role may insert into. It's only set on MySQL.
	insertColumns string
}

// countAndFirstDelayed ends nextDelayed in every dialect. The count is ordered so that it too reads
// only the start of the index, rather than rows with their envelopes.
const countAndFirstDelayed = `
		(select count(*) from (select id from {table} order by due_at, id limit $1) counted)
		from {table} order by due_at, id limit 1`

var postgreSQLStatements = Statements{
	findOutboxes: findOnPostgreSQL,

	// The lock timeout keeps one locked outbox from using up the time for the others. Sequential
	// scans are disabled because statistics collected while the table was empty would make the
	// planner scan the whole backlog. The last setting undoes any change to the session's format
	// for binary data.
	beforeRead: `set local lock_timeout = '1s'; set local enable_seqscan = off; set local bytea_output = 'hex'`,

	firstMessages: `select "offset", to_json(created_at at time zone {zone}) from {table} order by "offset" limit $1`,

	lastNumber: `select "offset" from {table} order by "offset" desc limit 1`,

	readMessage: `select "offset", to_json(created_at at time zone {zone}), payload, ` + PostgreSQLStamp + `
		from {table} where "offset" >= $1 and "offset" <= $2 order by "offset" limit 1`,

	nextDelayed: `select id, to_json(due_at), to_json(clock_timestamp()),` + countAndFirstDelayed,

	lockOutbox: `select set_config('lock_timeout', '5s', true), set_config('enable_seqscan', 'off', true),
		pg_advisory_xact_lock(hashtextextended($1, 0))`,

	discardMessage: `delete from {table} where "offset" = $1 and ` + PostgreSQLStamp + ` = $2`,

	// An active lease moves to the next message, since another instance would otherwise publish the
	// messages that the lease holder has in memory. The holder finds the moved lease by its "batch"
	// field.
	//
	// Locked messages are skipped. A forwarder that has locked a message is about to delete it, and
	// may itself be waiting for lockOutbox.
	discardAndKeepLease: `with gone as (delete from {table} where "offset" = $1 and ` + PostgreSQLStamp + ` = $2 returning "offset", metadata), moved as (
			` + moveLease + `
		) select 1 from gone`,
}

// moveLease copies an unexpired lease from the deleted message, "gone", to the next one. If the
// lease already has a "batch" field, it keeps it, because the right side of || wins.
const moveLease = `update {table} next set metadata = (jsonb_build_object('batch', gone."offset"::text) || gone.metadata::jsonb)::json from gone
			where (gone.metadata ->> 'leased_until')::float8 > extract(epoch from clock_timestamp())
				and next."offset" = (select "offset" from {table} where "offset" > $1 order by "offset" limit 1 for update skip locked)`

// findOnPostgreSQL lists the outboxes in the store's schema, whose prefix is $1, and in schemas
// without a claims table. The joins rule out tables that lack an outbox's columns.
//
// It returns the schema prefix, the table name, and four booleans: the role can't read the table,
// it may insert, it may update the metadata, and [defaultsToLocalTime].
//
// The privilege functions return NULL for a table that's being dropped, hence IS TRUE and IS NOT
// TRUE. The test of relkind and relpersistence matches ordinary and partitioned tables that aren't
// temporary.
const findOnPostgreSQL = `select quote_ident(n.nspname) || '.', c.relname::text,
			` + mayNotSelect + `,
			has_any_column_privilege(c.oid, 'insert') is true, has_column_privilege(c.oid, m.attnum, 'update') is true,
			` + defaultsToLocalTime + `
		from pg_class c join pg_namespace n on n.oid = c.relnamespace
		join pg_attribute o on o.attrelid = c.oid and o.attname = 'offset'
		join pg_attribute m on m.attrelid = c.oid and m.attname = 'metadata'
		join pg_attribute t on t.attrelid = c.oid and t.attname = 'created_at'
		where c.relname like 'idempotency%outbox' and c.relkind in ('r', 'p') and c.relpersistence <> 't' and (
			quote_ident(n.nspname) || '.' = $1 or not exists (select from pg_class where relnamespace = n.oid and relname = 'idempotency_claim')
		)
		union all ` + findDelayedOnPostgreSQL

// findDelayedOnPostgreSQL adds the tables of delayed messages to [findOnPostgreSQL]. It covers all
// schemas, since a table is only used if its outbox is found too.
const findDelayedOnPostgreSQL = `select quote_ident(n.nspname) || '.', c.relname::text,
			` + mayNotSelect + `, false, false, false
		from pg_class c join pg_namespace n on n.oid = c.relnamespace
		join pg_attribute d on d.attrelid = c.oid and d.attname = 'due_at'
		where c.relname like 'idempotency%outbox_delayed' and c.relkind in ('r', 'p')`

// mayNotSelect is true if the role can't read the table c in the schema n.
const mayNotSelect = `(has_schema_privilege(n.oid, 'usage') and has_any_column_privilege(c.oid, 'select')) is not true`

// defaultsToLocalTime detects whether created_at defaults to local time: a default in UTC would
// contain a constant, the name of the time zone. It inspects the raw expression because pg_get_expr
// would block on a locked table. The aliases c (the table) and t (its created_at column) come from
// [findOnPostgreSQL].
const defaultsToLocalTime = `exists (select from pg_attrdef d where d.adrelid = c.oid and d.adnum = t.attnum and d.adbin::text not like '%CONST %')`

// selectWithLockTimeout starts a SELECT that waits at most one second for a locked table. MariaDB
// obeys the first SQL comment, and MySQL the second.
const selectWithLockTimeout = `/*M! set statement lock_wait_timeout = 1 for */ select /*+ SET_VAR(lock_wait_timeout = 1) */ `

// Every SELECT for MySQL has an explicit limit, to override the session's sql_select_limit.
var mySQLStatements = Statements{
	findOutboxes: `select table_schema, table_name from information_schema.tables
		where table_name like 'idempotency%outbox%' or table_name = 'idempotency_claim' limit 1000000`,

	insertColumns: `show full columns from {table} where privileges like '%insert%'`,

	firstMessages: selectWithLockTimeout + `id, concat(created_at) from {table} order by id limit $1`,

	// The condition makes the query fail on a table that's named like an outbox but has no envelope
	// column.
	lastNumber: selectWithLockTimeout + `id from {table} where envelope is not null order by id desc limit 1`,

	readMessage: selectWithLockTimeout + `id, concat(created_at), envelope, ` + MySQLStamp + ` from {table} where id >= $1 and id <= $2 order by id limit 1`,

	discardMessage: `delete from {table} where id = $1 and ` + MySQLStamp + ` = $2`,

	nextDelayed: selectWithLockTimeout + `id, concat(due_at), concat(utc_timestamp(6)),` + countAndFirstDelayed,
}

var sqliteStatements = Statements{
	findOutboxes: `select name from main.sqlite_master where type = 'table' and name like 'idempotency%outbox%'`,

	firstMessages: `select id, created_at from {table} order by id limit $1`,

	// As on MySQL, the condition makes the query fail on a table without an envelope column.
	lastNumber: `select id from {table} where envelope is not null order by id desc limit 1`,

	readMessage: `select id, created_at, envelope, ` + SQLiteStamp + ` from {table} where id >= $1 and id <= $2 order by id limit 1`,

	discardMessage: `delete from {table} where id = $1 and ` + SQLiteStamp + ` = $2`,

	nextDelayed: `select id, due_at, strftime('%Y-%m-%dT%H:%M:%fZ', 'now'),` + countAndFirstDelayed,
}
