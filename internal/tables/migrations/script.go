package migrations

import (
	"errors"
	"fmt"
	"regexp"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// scriptHeader is a comment for all tools but goose, which requires its first line.
const scriptHeader = `-- +goose Up

-- These are tables of github.com/watermill-idempotency/idempotency. Tables that exist keep their rows.
-- After an update of that library, run "idempotency write-migrations" again.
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
	return Write(dir, kind, config.Schema, sets...)
}

// Write adds one migration to the folder of another tool, with the steps that the folder lacks. If it lacks none, Write does nothing.
//
// The folder does not show what the database has. A service may have begun with [Set.Migrate], or its tool may have gone down and up
// again. So the migration also succeeds on tables that have its steps, and then does not wait for their consumers.
func Write(dir string, kind tables.Dialect, schema string, sets ...Set) error {
	if kind == nil {
		return errors.New("the dialect is not set; pass sqlstore.PostgreSQL(), MySQL() or SQLite()")
	}
	f, err := readFolder(dir)
	if err != nil {
		return err
	}
	d := dialectOf(kind, nil)
	var quoted, preamble string
	if schema != "" {
		quoted, preamble = d.schemaScript(schema)
	}
	var parts []string
	for _, set := range sets {
		steps, err := set.read(kind)
		if err != nil {
			return err
		}
		written := 0
		for _, s := range steps {
			if !f.has(tables.In(quoted)(s.onEmpty)) {
				parts, written = append(parts, d.stepScript(set, s, quoted)), s.version
			}
		}
		// A step that fills a gap has recorded its own version, although the tables have later ones.
		if last := latest(steps); written > 0 && written < last {
			parts = append(parts, set.query(d.record(set, written, last), quoted)+";\n")
		}
	}
	if len(parts) == 0 {
		return nil
	}
	return f.add(scriptHeader + preamble + "\n" + strings.Join(parts, "\n"))
}

func (postgreSQL) schemaScript(schema string) (quoted, script string) {
	name := quote(`"`, schema)
	// Even "if not exists" needs the privilege to create.
	return name + ".", fmt.Sprintf("\ndo $$ begin if to_regnamespace(%s) is null then create schema %s; end if; end $$;\n", quote("'", name), name)
}

var createIndex = regexp.MustCompile(`(?m)^create index if not exists (\w+) on (\S+) (.*);$`)

// stepScript implements [dialect]. CREATE INDEX locks its table before it looks whether the index exists, which would stop all claims.
func (postgreSQL) stepScript(_ Set, s step, quoted string) string {
	return tables.In(quoted)(createIndex.ReplaceAllString(s.onEmpty, `do $$$$ begin
	if not exists (select from pg_index join pg_class on oid = indexrelid where indrelid = '$2'::regclass and relname = '$1')
	then create index $1 on $2 $3; end if; end $$$$;`))
}

func (mySQL) schemaScript(schema string) (quoted, script string) {
	name := quote("`", schema)
	return name + ".", "\ncreate database if not exists " + name + ";\n"
}

var oneLineStatement = regexp.MustCompile(`(?m)^\w.*;$`)

// stepScript implements [dialect]. MySQL has "if not exists" only for tables, so the other statements of the store depend on its version.
func (mySQL) stepScript(set Set, s step, quoted string) string {
	text := tables.In(quoted)(s.onEmpty)
	if !set.isStore() {
		// Package outbox makes this column a plain one after the step, so that dumps can be restored.
		return strings.Replace(text, "as (length(envelope)) stored", "default (length(envelope))", 1)
	}
	return oneLineStatement.ReplaceAllStringFunc(text, func(statement string) string {
		return fmt.Sprintf("set @step = if((select max(version) from %sidempotency_schema) >= %d, 'do 0',\n\t%s);\nprepare step from @step;\nexecute step;",
			quoted, s.version, quote("'", strings.TrimSuffix(statement, ";")))
	})
}

func (sqlite) schemaScript(string) (quoted, script string) { return "", "" }

func (sqlite) stepScript(_ Set, s step, quoted string) string { return tables.In(quoted)(s.onEmpty) }

// quote encloses a name or a text in a mark, and doubles that mark within it.
func quote(mark, text string) string { return mark + strings.ReplaceAll(text, mark, mark+mark) + mark }
