package migrations

import (
	"errors"
	"fmt"
	"path/filepath"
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
		set, err := NamedOutbox(name)
		if err != nil {
			return err
		}
		sets = append(sets, set)
	}
	return Write(dir, kind, config, sets...)
}

// Write adds one migration to the folder of another tool, with the steps that the folder lacks. If it lacks none, Write adds nothing.
// It logs what the user must do for a tool other than golang-migrate and goose.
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
	var name string
	if len(parts) > 0 {
		// Goose ends a statement at each line that ends with a semicolon, and a formatter puts such lines into the blocks of PostgreSQL.
		layout := tables.Choose(kind, "\n-- +goose StatementBegin\n%s\n-- +goose StatementEnd\n", "%s", "%s")
		if name, err = f.add(scriptHeader + fmt.Sprintf(layout, preamble+"\n"+strings.Join(parts, "\n"))); err != nil {
			return err
		}
	} else if i := slices.IndexFunc(f.applied, file.isAsWritten); i >= 0 && f.reads == otherToolName {
		// The folder has all steps, but its tool may still skip them.
		name = f.applied[i].name
	}
	if todo := f.leftToDo(name); name != "" && todo != "" {
		config.Log().Warn("idempotency: "+todo, "file", filepath.Join(dir, name))
	}
	return nil
}

// inMigrate has the marks in which [Write] differs from [Set.Migrate], with their SQL for the latter. A step puts each statement that
// would fail or wait on current tables between a condition and {end}.
var inMigrate = tables.Marks{
	"unlessIndex": "", "belowVersion": "", "end": "", "escapedSchema": "{schema}", "computed": "as ({arg}) stored",
	"firstVersion": fmt.Sprintf("comment on table {schema}%s is '"+versionComment+"';", claimTable, 1),
}

// script fills in the marks of a step for [Write]. Those of the set come first, because they may be in the text of another.
func (s Set) script(text string, marks tables.Marks, quoted string) string {
	return tables.In(quoted)(marks.Expand(s.marks("").Expand(text)))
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

// scripts implements [dialect]. It records only the last version, because that of a step may be lower than what the tables have.
func (d postgreSQL) scripts(set Set, steps []step, last int, quoted string) (texts []string) {
	marks := tables.Marks{
		// Even with "if not exists", the statement locks its table before it looks for the index. That would stop all claims.
		"unlessIndex": `do $$ begin
	if not exists (select from pg_class i join pg_class t using (relnamespace) where t.oid = '{schema}` + set.Table + `'::regclass and i.relname = '{arg}')
	then `,
		"end":          "; end if; end $$",
		"firstVersion": "",
	}
	for _, s := range steps {
		texts = append(texts, set.script(s.source, marks, quoted))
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

// scripts implements [dialect].
func (mySQL) scripts(set Set, steps []step, _ int, quoted string) (texts []string) {
	marks := tables.Marks{
		// MySQL has "if not exists" only for tables, so other statements become strings, which run if the store's version lacks them.
		"belowVersion":  "set @step = if((select max(version) from {schema}idempotency_schema) >= {arg}, 'do 0',\n\t'",
		"escapedSchema": strings.ReplaceAll(quoted, "'", "''"),
		"end":           "');\nprepare step from @step;\nexecute step",
		// Package outbox makes such a column a plain one after its step, so that dumps can be restored.
		"computed": "default ({arg})",
	}
	for _, s := range steps {
		texts = append(texts, set.script(s.source+s.record, marks, quoted))
	}
	return texts
}

func (sqlite) schemaScript(string) (quoted, script string) { return "", "" }

func (sqlite) scripts(_ Set, steps []step, _ int, quoted string) []string {
	return textsAfter(0, steps, quoted)
}
