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
const hiddenClaimsCheck = `
-- New tables in an earlier schema of the search path would hide the claims, so old events would count as new.
do $$ begin
	if exists (select from pg_class where oid = to_regclass('idempotency_claim') and relnamespace::regnamespace::text <> quote_ident(current_schema())
		and (current_schema() = current_user and has_table_privilege(oid, 'insert') or strpos(col_description(oid, 1), '"' || current_schema() || '"') > 0))
	then raise 'idempotency_claim is in a later schema of the search path; replace this file by one that is written with IDEMPOTENCY_SCHEMA'; end if; end $$;
`

// buildScript returns the content of a migration file with every step that the folder lacks, or ""
// if it lacks none.
func buildScript(folder folder, dialect tables.Dialect, schema string, sets []Set) (string, error) {
	backend := backendFor(dialect, nil)
	schemaPrefix, preamble := backend.schemaScript(schema)

	var scripts []string
	for _, set := range sets {
		steps, err := set.readSteps(dialect)
		if err != nil {
			return "", err
		}
		if missing := folder.missingSteps(steps, schemaPrefix); len(missing) > 0 {
			scripts = append(scripts, backend.stepScripts(set, missing, latestVersion(steps), schemaPrefix)...)
		}
	}
	if len(scripts) == 0 {
		return "", nil
	}

	body := preamble + "\n" + strings.Join(scripts, "\n")
	if isPostgreSQL(dialect) {
		// By default, goose splits a file at every line that ends in a semicolon. That would break
		// the DO blocks once a SQL formatter has put such lines inside them.
		body = fmt.Sprintf(gooseStatementFormat, body)
	}
	return scriptHeader + body, nil
}

// schemaScript implements [backend].
func (postgreSQL) schemaScript(schema string) (schemaPrefix, script string) {
	if schema == "" {
		return "", hiddenClaimsCheck
	}

	// CREATE SCHEMA IF NOT EXISTS would require the CREATE privilege even if the schema exists.
	const createSchema = "\ndo $$ begin if to_regnamespace(%s) is null then create schema %s; end if; end $$;\n"
	quoted := tables.Quote(`"`, schema)
	return quoted + ".", fmt.Sprintf(createSchema, tables.Quote("'", quoted), quoted)
}

// stepScripts implements [backend].
func (p postgreSQL) stepScripts(set Set, steps []step, finalVersion int, schemaPrefix string) []string {
	marks := tables.Placeholders{
		// CREATE INDEX IF NOT EXISTS locks the table before it looks for the index, which would
		// block every claim. This guard checks the catalog instead.
		"unlessIndex": "do $$ begin\n" +
			"\tif not exists (select from pg_class i join pg_class t using (relnamespace) " +
			"where t.oid = '{schema}" + set.Table + "'::regclass and i.relname = '{arg}')\n" +
			"\tthen ",
		"end":          "; end if; end $$",
		"firstVersion": "",
	}

	var scripts []string
	for _, step := range steps {
		scripts = append(scripts, set.renderScript(step.source, marks, schemaPrefix))
	}

	// Only the final version is recorded, because an individual step's version may be lower than
	// the one that the tables already have.
	if finalVersion > set.impliedVersion() {
		recordVersion := p.recordVersionSQL(set, 0, finalVersion)
		scripts = append(scripts, set.render(recordVersion, schemaPrefix)+";\n")
	}
	return scripts
}

// schemaScript implements [backend].
func (mySQL) schemaScript(schema string) (schemaPrefix, script string) {
	if schema == "" {
		return "", ""
	}

	quoted := tables.Quote("`", schema)
	return quoted + ".", "\ncreate database if not exists " + quoted + ";\n"
}

// stepScripts implements [backend].
func (mySQL) stepScripts(set Set, steps []step, _ int, schemaPrefix string) []string {
	marks := tables.Placeholders{
		// MySQL supports IF NOT EXISTS for tables, but not for the other changes. This guard turns
		// such a statement into a string, and executes it only if the store's version is too low to
		// include it.
		"belowVersion":  "set @step = if((select max(version) from {schema}idempotency_schema) >= {arg}, 'do 0',\n\t'",
		"escapedSchema": strings.ReplaceAll(schemaPrefix, "'", "''"),
		"end":           "');\nprepare step from @step;\nexecute step",

		// After migrating, package outbox converts its generated column to a plain one so that
		// dumps can be restored. A migration file creates the plain column directly.
		"computed": "default ({arg})",
	}

	var scripts []string
	for _, step := range steps {
		scripts = append(scripts, set.renderScript(step.source+step.recordVersion, marks, schemaPrefix))
	}
	return scripts
}

// schemaScript implements [backend].
func (sqlite) schemaScript(string) (schemaPrefix, script string) {
	return "", ""
}

// stepScripts implements [backend].
func (sqlite) stepScripts(_ Set, steps []step, _ int, schemaPrefix string) []string {
	return renderStepsAfter(0, steps, schemaPrefix)
}

// renderScript is like [Set.render], but also fills in a backend's marks. The set's own marks go
// first, because they can appear inside another mark's argument.
func (s Set) renderScript(source string, backendMarks tables.Placeholders, schemaPrefix string) string {
	script := s.marks().Expand(source)
	script = backendMarks.Expand(script)
	return tables.In(schemaPrefix)(script)
}
