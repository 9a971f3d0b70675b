package migrations

import (
	"fmt"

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
func (g postgreSQLGenerator) stepScripts(set Set, steps []step, finalVersion int, schemaPrefix string) []string {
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

	var scripts []string
	for _, step := range steps {
		scripts = append(scripts, set.renderScript(step.source, placeholders, schemaPrefix))
	}

	// Only the final version is recorded, because an individual step's version may be lower than
	// the one that the tables already have.
	if finalVersion > set.impliedVersion() {
		recordVersion := g.recordVersionSQL(set, 0, finalVersion)
		scripts = append(scripts, set.render(recordVersion, schemaPrefix)+";\n")
	}
	return scripts
}
