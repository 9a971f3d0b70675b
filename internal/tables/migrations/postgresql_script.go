package migrations

import (
	"fmt"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// hiddenClaimsCheck aborts a PostgreSQL migration in the cases where [chooseSchema] would keep
// using tables from a later schema on the search path.
//
// The test of relnamespace is true for a table that isn't in the schema where new tables would go.
// The condition in parentheses approximates [pathEntry.standsInFor]: the current schema is the
// role's own and the role may insert into the table, or a [skipMarker] names that schema.
const hiddenClaimsCheck = `
-- New tables in an earlier schema of the search path would hide the claims, so old events would count as new.
do $$ begin
	if exists (select from pg_class where oid = to_regclass('idempotency_claim') and relnamespace::regnamespace::text <> quote_ident(current_schema())
		and (current_schema() = current_user and has_table_privilege(oid, 'insert') or strpos(col_description(oid, 1), '"' || current_schema() || '"') > 0))
	then raise 'idempotency_claim is in a later schema of the search path; replace this file by one that is written with IDEMPOTENCY_SCHEMA'; end if; end $$;
`

// largeTablesCheck aborts a folder's first migration if [Set.Migrate] has created the store's
// tables, and they're too large to upgrade in a transaction. Its argument is the migration's
// version.
const largeTablesCheck = `-- This file runs in one transaction, so upgrading large tables would block events while it builds indexes.
do $$ begin
	if substring(obj_description(to_regclass('{schema}idempotency_claim'), 'pg_class') from 'version ([0-9]+)')::int < %d
		and (select sum(pg_relation_size(to_regclass(t))) > 100e6
			from unnest(array['{schema}idempotency_claim', '{schema}idempotency_call', '{schema}idempotency_change']) t)
	then raise 'upgrading the large idempotency tables in one transaction would block events; run idempotency migrate, then apply this file again'; end if; end $$;
`

// invalidIndexCheck keeps an upgrade from recording its version while an index is unusable.
const invalidIndexCheck = `-- An interrupted build leaves an invalid index behind, which its file skips when it's applied again.
do $$ declare invalid regclass := (
		select i.oid from pg_index x join pg_class i on i.oid = x.indexrelid join pg_class t using (relnamespace)
		where t.oid = '{schema}idempotency_claim'::regclass and not x.indisvalid and i.relname in (` + concurrentIndexes + `) limit 1); begin
	if invalid is not null
	then raise 'the build of index % was interrupted; run idempotency migrate, then apply this file again', invalid; end if; end $$;
`

// postgreSQLGenerator is the [generator] for PostgreSQL.
type postgreSQLGenerator struct{}

// recordVersionSQL implements [generator].
func (postgreSQLGenerator) recordVersionSQL(_ Set, _, to int) string {
	return fmt.Sprintf("comment on table {table} is '"+versionComment+"'", to)
}

// schemaScript implements [generator].
func (postgreSQLGenerator) schemaScript(schema string) (schemaPrefix, script string) {
	if schema == "" {
		return "", hiddenClaimsCheck
	}

	// CREATE SCHEMA IF NOT EXISTS would require the CREATE privilege even if the schema exists.
	const createSchema = "\ndo $$ begin if to_regnamespace(%s) is null then create schema %s; end if; end $$;\n"
	quoted := tables.Quote(`"`, schema)
	return quoted + ".", fmt.Sprintf(createSchema, tables.Quote("'", quoted), quoted)
}

// stepScripts implements [generator].
func (g postgreSQLGenerator) stepScripts(set Set, missing, all []step, schemaPrefix string) []fragment {
	placeholders := tables.Placeholders{
		// CREATE INDEX IF NOT EXISTS locks the table before it looks for the index, which would
		// block every claim. This guard checks the catalog instead.
		"unlessIndex": `do $$ begin
	if not exists (select from pg_class i join pg_class t using (relnamespace) where t.oid = '{schema}` + set.Table + `'::regclass and i.relname = '{arg}')
	then `,
		"end": "; end if; end $$",

		// Recording version 1 would lower the version of existing tables.
		"firstVersion": "",
	}

	// If the folder has earlier steps, they have created tables that may be large and in use.
	isUpgrade := len(missing) < len(all)
	finalVersion := latestVersion(all)

	var fragments []fragment
	if set.isStore() && !isUpgrade {
		fragments = append(fragments, fragment{sql: set.render(fmt.Sprintf(largeTablesCheck, finalVersion), schemaPrefix)})
	}

	for _, step := range missing {
		if !isUpgrade || !step.runsOutsideTransaction() {
			fragments = append(fragments, fragment{sql: set.renderScript(step.source, placeholders, schemaPrefix)})
			continue
		}

		// A concurrent build needs no guard, since the lock that it takes doesn't block claims.
		script := set.renderScript(livePlaceholders.Expand(step.source), migratePlaceholders, schemaPrefix)
		for _, statement := range splitStatements(script) {
			fragments = append(fragments, fragment{sql: strings.TrimSpace(statement) + ";", standsAlone: true})
		}
	}

	if set.isStore() && isUpgrade {
		fragments = append(fragments, fragment{sql: set.render(invalidIndexCheck, schemaPrefix)})
	}

	// Only the final version is recorded, because an individual step's version may be lower than
	// the one that the tables already have.
	if finalVersion > set.impliedVersion() {
		recordVersion := g.recordVersionSQL(set, 0, finalVersion)
		fragments = append(fragments, fragment{sql: set.render(recordVersion, schemaPrefix) + ";\n"})
	}
	return fragments
}
