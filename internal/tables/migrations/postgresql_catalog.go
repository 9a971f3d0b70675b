package migrations

import (
	"context"

	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// catalogState is what PostgreSQL's system catalog says about a set's tables.
type catalogState struct {
	schemaPrefix string
	schemaExists bool

	// tableExists refers to the set's main table.
	tableExists bool

	// version is parsed from the comment on the main table.
	version int

	// hasUnloggedTables is true if any of the library's tables in the schema is unlogged.
	hasUnloggedTables bool

	// isStandby is true if the server is in recovery, and therefore read-only.
	isStandby bool

	// invalidIndex is the qualified name of an index left behind by an interrupted concurrent
	// build. It's empty if there is none, or if the role isn't allowed to rebuild it.
	invalidIndex string
}

// catalogQuery takes an unquoted schema and a table, and returns the fields of [catalogState] in
// order. It returns a row even if neither exists.
const catalogQuery = `select quote_ident(n.name) || '.', to_regnamespace(quote_ident(n.name)) is not null, c.oid is not null,
			coalesce(substring(obj_description(c.oid, 'pg_class') from 'schema version ([0-9]+)')::int, 0),
			exists (select from pg_class p where p.relnamespace = c.relnamespace and p.relname like 'idempotency\_%' and p.relpersistence = 'u'),
			pg_is_in_recovery(),
			coalesce((
				` + selectInvalidIndex + `
			), '')
		from (select $1::text as name) n
		left join pg_class c on c.relnamespace = to_regnamespace(quote_ident(n.name)) and c.relname = $2`

// concurrentIndexes lists the indexes that steps build concurrently. They all belong to the store.
const concurrentIndexes = `'idempotency_claim_age', 'idempotency_claim_history', 'idempotency_change_history',
					'idempotency_call_history', 'idempotency_call_age'`

// selectInvalidIndex finds [catalogState.invalidIndex] for the set whose main table is c.
const selectInvalidIndex = `select format('%I.%I', n.name, i.relname) from pg_index x join pg_class i on i.oid = x.indexrelid
				where c.relname = '` + claimTable + `' and i.relnamespace = c.relnamespace and not x.indisvalid
					and pg_has_role(i.relowner, 'usage') and i.relname in (` + concurrentIndexes + `) limit 1`

// readCatalog returns the state of a set's tables without locking them.
func readCatalog(ctx context.Context, db queryer, schema string, set Set) (catalogState, error) {
	var state catalogState
	err := db.QueryRowContext(ctx, catalogQuery, schema, set.Table).Scan(
		&state.schemaPrefix,
		&state.schemaExists,
		&state.tableExists,
		&state.version,
		&state.hasUnloggedTables,
		&state.isStandby,
		&state.invalidIndex,
	)
	if err != nil {
		return catalogState{}, err
	}

	if state.tableExists {
		state.version = max(state.version, set.impliedVersion())
	}
	return state, nil
}

// isUpToDate reports whether a migration to the target version has nothing left to do.
func (s catalogState) isUpToDate(targetVersion int) bool {
	return s.tableExists && s.version >= targetVersion && s.invalidIndex == ""
}

// version implements [backend].
func (postgreSQL) version(ctx context.Context, db queryer, set Set, schemaPrefix string) (int, error) {
	state, err := readCatalog(ctx, db, tables.Unquote(schemaPrefix), set)
	return state.version, err
}
