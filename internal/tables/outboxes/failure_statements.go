package outboxes

import "github.com/watermill-idempotency/idempotency/internal/tables"

// failureStatements holds the SQL for an outbox's [Failure]. Unless noted otherwise, {table} is the
// audit log and $1 is the failure's event_id.
type failureStatements struct {
	// list returns the columns of [failureRows].
	list string

	// insert also takes the row's ID, the details and the error.
	insert string

	// delete also takes the row's ID.
	delete string

	// stamp returns the stamp of the message with number $1 in the outbox {table}.
	stamp string

	// owner returns the names of the outbox's owner, and insertOwner and deleteOwner also take
	// them. $1 is the event_id of the owner's row.
	owner       string
	insertOwner string
	deleteOwner string
}

func newFailureStatements(d tables.Dialect, isSharded bool) failureStatements {
	placeholders := tables.Placeholders{
		"select":    tables.Choose(d, "select ", selectWithLockTimeout, "select "),
		"text":      tables.Choose(d, "to_json({arg})", "concat({arg})", "{arg}"),
		"number":    tables.Choose(d, `"offset"`, "id", "id"),
		"stamp":     tables.Choose(d, PostgreSQLStamp, MySQLStamp, SQLiteStamp),
		"ifSharded": "",
	}
	if isSharded {
		placeholders["ifSharded"] = "{arg}"
	}

	now := tables.Choose(d, "clock_timestamp()", "utc_timestamp(6)", "strftime('%Y-%m-%dT%H:%M:%fZ', 'now')")
	const fromFailures = `from {table} where {ifSharded shard_key = '0' and }event_id = $1 and action = '` + failureAction + `'`

	return failureStatements{
		list: placeholders.Expand(`{select}id, changed_by, position, {text changed_at}, {text ` + now + `}
			` + fromFailures + ` order by changed_at desc, id limit 100`),

		insert: placeholders.Expand(`insert into {table} ({ifSharded shard_key, }event_id, id, changed_by, position, subscriber_id, action, changed_at)
			values ({ifSharded '0', }$1, $2, $3, $4, '', '` + failureAction + `', ` + now + `)`),

		delete: placeholders.Expand(`delete ` + fromFailures + ` and id = $2`),

		stamp: placeholders.Expand(`{select}{stamp} from {table} where {number} = $1 limit 1`),

		owner: placeholders.Expand(`{select}changed_by from {table} where {ifSharded shard_key = '0' and }event_id = $1 and id = 'owner' limit 1`),

		deleteOwner: placeholders.Expand(`delete from {table}
			where {ifSharded shard_key = '0' and }event_id = $1 and id = 'owner' and changed_by = $2`),

		insertOwner: placeholders.Expand(`insert into {table} ({ifSharded shard_key, }event_id, id, changed_by, position, subscriber_id, action, changed_at)
			values ({ifSharded '0', }$1, 'owner', $2, '', '` + ownerAction + `', '` + ownerAction + `', ` + now + `)`),
	}
}

// findLogOnPostgreSQL returns the schema prefix of the store that an outbox in the schema $1 belongs
// to, or no row if the role can't use that store's audit log. Simply trying the table would abort
// the transaction and leave an error in the server's log.
const findLogOnPostgreSQL = `select store.prefix from (
		select n.oid, quote_ident(n.nspname) || '.' as prefix from pg_class c join pg_namespace n on n.oid = c.relnamespace
		where c.relname = 'idempotency_claim' and (quote_ident(n.nspname) || '.' = $1 or pg_table_is_visible(c.oid))
		order by quote_ident(n.nspname) || '.' = $1 desc limit 1
	) store join pg_class log on log.relnamespace = store.oid and log.relname = '` + failureTable + `'
	where has_table_privilege(log.oid, 'select') and has_table_privilege(log.oid, 'insert') and has_table_privilege(log.oid, 'delete')`

// findClaimsOnMySQL returns a row if the database $1 has a store.
const findClaimsOnMySQL = `select 1 from information_schema.tables
	where table_schema = convert($1 using utf8mb4) and table_name = 'idempotency_claim' limit 1`
