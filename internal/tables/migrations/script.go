package migrations

import (
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// scriptHeader is a comment for all tools but goose, which requires its first line.
const scriptHeader = `-- +goose Up

-- These are tables of github.com/watermill-idempotency/idempotency. Tables that exist keep their rows.
-- After an update of that library, run "idempotency write-migrations" again, with the same schema and outboxes.
`

// WriteAll is [Write] for the store, parking, and the outboxes that the config names.
func WriteAll(dir string, kind tables.Dialect, config tables.Config) error {
	if config.ShardKey != nil {
		return errors.New("sharded tables have no migration files; use Migrate, which also checks the VSchema")
	}
	sets := []Set{Store, Parking}
	for _, name := range config.Outboxes() {
		if _, isSQLite := kind.(tables.SQLite); isSQLite {
			return errors.New("the outbox does not work on SQLite; leave it out")
		}
		set, err := NamedOutbox(name)
		if err != nil {
			return err
		}
		sets = append(sets, set)
	}
	return Write(dir, kind, config, sets...)
}

// Write adds one migration to the folder of another tool, with the steps that the folder lacks. If it lacks none, Write does nothing.
//
// The folder does not show what the database has. A service may have begun with [Set.Migrate], or its tool may have gone down and up
// again. So the migration also succeeds on tables that have its steps, and then does not wait for their consumers.
func Write(dir string, kind tables.Dialect, config tables.Config, sets ...Set) error {
	if kind == nil {
		return errors.New("the dialect is not set; pass sqlstore.PostgreSQL(), MySQL() or SQLite()")
	}
	f, err := readFolder(dir)
	if err != nil {
		return err
	}
	if name := f.failingFile(); name != "" {
		config.Log().Warn(`idempotency: golang-migrate fails on this file of an earlier release; delete each "concurrently" in it`, "file", name)
	}
	d := dialectOf(kind, nil)
	quoted, preamble := d.schemaScript(config.Schema)
	var parts []string
	for _, set := range sets {
		steps, err := set.read(kind)
		if err != nil {
			return err
		}
		last := latest(steps)
		if missing := slices.DeleteFunc(steps, func(s step) bool { return f.has(tables.In(quoted)(s.onEmpty)) }); len(missing) > 0 {
			parts = append(parts, d.scripts(set, missing, last, quoted)...)
		}
	}
	if len(parts) == 0 {
		return nil
	}
	return f.add(scriptHeader + preamble + "\n" + strings.Join(parts, "\n"))
}

// refuseHiding fails where [choose] would keep the tables of a later schema.
const refuseHiding = `
-- New tables in an earlier schema of the search path would hide the claims, so old events would count as new.
do $$ begin
	if exists (select from pg_class where oid = to_regclass('idempotency_claim') and relnamespace::regnamespace::text <> quote_ident(current_schema())
		and (current_schema() = current_user and has_table_privilege(oid, 'insert') or strpos(col_description(oid, 1), '"' || current_schema() || '"') > 0))
	then raise 'idempotency_claim is in a later schema of the search path; replace this file by one that is written with IDEMPOTENCY_SCHEMA'; end if; end $$;
`

func (postgreSQL) schemaScript(schema string) (quoted, script string) {
	if schema == "" {
		return "", refuseHiding
	}
	name := tables.Quote(`"`, schema)
	// Even "if not exists" needs the privilege to create.
	return name + ".", fmt.Sprintf("\ndo $$ begin if to_regnamespace(%s) is null then create schema %s; end if; end $$;\n", tables.Quote("'", name), name)
}

var (
	createIndex   = regexp.MustCompile(`(?m)^create index if not exists (\w+) on (\S+) (.*);$`)
	recordVersion = regexp.MustCompile(`\ncomment on table .*schema version.*\n`)
)

// createMissingIndex replaces [createIndex], which locks its table before it looks whether the index exists. That would stop all claims.
const createMissingIndex = `do $$$$ begin
	if not exists (select from pg_index join pg_class on oid = indexrelid where indrelid = '$2'::regclass and relname = '$1')
	then create index $1 on $2 $3; end if; end $$$$;`

// scripts implements [dialect]. It records only the last version, because that of a step may be lower than what the tables have.
func (d postgreSQL) scripts(set Set, steps []step, last int, quoted string) (texts []string) {
	for _, s := range steps {
		text := createIndex.ReplaceAllString(recordVersion.ReplaceAllString(s.onEmpty, ""), createMissingIndex)
		texts = append(texts, tables.In(quoted)(text))
	}
	if last > set.unrecorded() {
		texts = append(texts, set.query(d.record(set, 0, last), quoted)+";\n")
	}
	return texts
}

func (mySQL) schemaScript(schema string) (quoted, script string) {
	if schema == "" {
		return "", ""
	}
	name := tables.Quote("`", schema)
	return name + ".", "\ncreate database if not exists " + name + ";\n"
}

var oneLineStatement = regexp.MustCompile(`(?m)^\w.*;$`)

const belowVersion = `set @step = if((select max(version) from %sidempotency_schema) >= %d, 'do 0',
	%s);
prepare step from @step;
execute step;`

// scripts implements [dialect]. MySQL has "if not exists" only for tables, so the other statements of the store depend on its version.
func (mySQL) scripts(set Set, steps []step, _ int, quoted string) (texts []string) {
	for _, s := range steps {
		// Package outbox makes this column a plain one after its step, so that dumps can be restored.
		text := tables.In(quoted)(strings.Replace(s.text, "as (length(envelope)) stored", "default (length(envelope))", 1))
		if set.isStore() {
			text = oneLineStatement.ReplaceAllStringFunc(text, func(statement string) string {
				return fmt.Sprintf(belowVersion, quoted, s.version, tables.Quote("'", strings.TrimSuffix(statement, ";")))
			})
		}
		texts = append(texts, text)
	}
	return texts
}

func (sqlite) schemaScript(string) (quoted, script string) { return "", "" }

func (sqlite) scripts(_ Set, steps []step, _ int, quoted string) []string {
	return textsAfter(0, steps, quoted)
}
