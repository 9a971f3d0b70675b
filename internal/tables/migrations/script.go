package migrations

import (
	"fmt"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// scriptHeader starts every generated migration. Goose requires the first line, and other tools
// treat it as a comment.
const scriptHeader = `-- +goose Up

-- These are tables of github.com/watermill-idempotency/idempotency. Tables that exist keep their rows.
-- After an update of that library, run "idempotency write-migrations" again, with the same schema and outboxes.
`

// gooseStatementFormat makes goose send a script as a single statement.
const gooseStatementFormat = "\n-- +goose StatementBegin\n%s\n-- +goose StatementEnd\n"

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

// migrationScript is the content of a migration file for a third-party tool.
type migrationScript struct {
	dialect tables.Dialect

	// preamble prepares the schema for the steps.
	preamble string

	steps []string
}

// buildScript returns a script with every step that the folder lacks.
func buildScript(folder folder, dialect tables.Dialect, schema string, sets []Set) (migrationScript, error) {
	generator := generatorFor(dialect)
	schemaPrefix, preamble := generator.schemaScript(schema)

	var rendered []string
	for _, set := range sets {
		steps, err := set.readSteps(dialect)
		if err != nil {
			return migrationScript{}, err
		}
		if missing := folder.missingSteps(steps, schemaPrefix); len(missing) > 0 {
			rendered = append(rendered, generator.stepScripts(set, missing, latestVersion(steps), schemaPrefix)...)
		}
	}
	return migrationScript{dialect: dialect, preamble: preamble, steps: rendered}, nil
}

func (s migrationScript) render() string {
	body := s.preamble + "\n" + strings.Join(s.steps, "\n")
	if isPostgreSQL(s.dialect) {
		// By default, goose splits a file at every line that ends in a semicolon. That would break
		// the DO blocks once a SQL formatter has put such lines inside them.
		body = fmt.Sprintf(gooseStatementFormat, body)
	}
	return scriptHeader + body
}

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
		"end":          "; end if; end $$",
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

// mySQLGenerator is the [generator] for MySQL, MariaDB and Vitess.
type mySQLGenerator struct{}

// recordVersionSQL implements [generator].
func (mySQLGenerator) recordVersionSQL(set Set, from, to int) string {
	if !set.isStore() {
		// Unlike a row in a version table, a comment needs no extra grant and no VSchema entry.
		return fmt.Sprintf("alter table {table} comment = '"+versionComment+"'", to)
	}
	if set.IsSharded {
		// Without the shard key, vtgate would begin a transaction on every shard, which the session
		// may forbid.
		return fmt.Sprintf(
			"update {schema}idempotency_schema set version = %d where shard_key = '0' and version = %d", to, from)
	}
	return fmt.Sprintf("update {schema}idempotency_schema set version = %d where version = %d", to, from)
}

// schemaScript implements [generator].
func (mySQLGenerator) schemaScript(schema string) (schemaPrefix, script string) {
	if schema == "" {
		return "", ""
	}

	quoted := tables.Quote("`", schema)
	return quoted + ".", "\ncreate database if not exists " + quoted + ";\n"
}

// stepScripts implements [generator].
func (mySQLGenerator) stepScripts(set Set, steps []step, _ int, schemaPrefix string) []string {
	placeholders := tables.Placeholders{
		// MySQL supports IF NOT EXISTS for tables, but not for the other changes. This guard turns
		// such a statement into a string, and executes it only if the store's version is too low to
		// include it.
		"belowVersion": `set @step = if((select max(version) from {schema}idempotency_schema) >= {arg}, 'do 0',
	'`,
		"escapedSchema": strings.ReplaceAll(schemaPrefix, "'", "''"),
		"end": `');
prepare step from @step;
execute step`,

		// After migrating, package outbox converts its generated column to a plain one so that
		// dumps can be restored. A migration file creates the plain column directly.
		"computed": "default ({arg})",
	}

	var scripts []string
	for _, step := range steps {
		scripts = append(scripts, set.renderScript(step.source+step.recordVersion, placeholders, schemaPrefix))
	}
	return scripts
}

// sqliteGenerator is the [generator] for SQLite.
type sqliteGenerator struct{}

// recordVersionSQL implements [generator].
func (sqliteGenerator) recordVersionSQL(set Set, _, to int) string {
	if set.isStore() {
		return fmt.Sprintf("insert or ignore into main.idempotency_schema values (%d)", to)
	}
	return fmt.Sprintf(`drop table if exists {table}_version;
create table {table}_version as select %d as version`, to)
}

// schemaScript implements [generator].
func (sqliteGenerator) schemaScript(string) (schemaPrefix, script string) {
	return "", ""
}

// stepScripts implements [generator].
func (sqliteGenerator) stepScripts(_ Set, steps []step, _ int, schemaPrefix string) []string {
	return renderStepsAfter(0, steps, schemaPrefix)
}

// renderScript is like [Set.render], but also fills in a dialect's placeholders. The set's own
// placeholders go first, because they can appear inside another placeholder's argument.
func (s Set) renderScript(source string, forDialect tables.Placeholders, schemaPrefix string) string {
	script := s.placeholders().Expand(source)
	script = forDialect.Expand(script)
	return tables.In(schemaPrefix)(script)
}
