package migrations

import (
	"fmt"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// A file can't retry a statement as [Set.Migrate] does, so it gets one longer wait. The old limit
// is read in a string, because some SQL formatters put a space after @@.
const (
	limitLockWait = `-- Events queue up behind a statement that waits for a table, so it gives up after this many seconds.
-- Apply the file again once any backup has finished, and raise the limit if your handlers take longer.
prepare step from 'set @lock_wait_timeout = @@lock_wait_timeout';
execute step;
set session lock_wait_timeout = 5;

`
	restoreLockWait = "\nset session lock_wait_timeout = @lock_wait_timeout;\n"
)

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
func (mySQLGenerator) stepScripts(set Set, missing, _ []step, schemaPrefix string) []fragment {
	database := "database()"
	if schemaPrefix != "" {
		database = tables.Quote("'", tables.Unquote(schemaPrefix))
	}

	placeholders := tables.Placeholders{
		// MySQL supports IF NOT EXISTS for tables, but not for the other changes. This guard turns
		// such a statement into a string, and executes it only if the store's version is too low to
		// include it. For example, {belowVersion 5}drop index ...{end} prepares and executes:
		//
		//	if((select max(version) ...) >= 5, 'do 0', 'drop index ...')
		//
		// A guarded statement must therefore use {escapedSchema}, and can't contain single quotes.
		"belowVersion": `set @step = if((select max(version) from {schema}idempotency_schema) >= {arg}, 'do 0',
	'`,

		// These guards look for the change itself, so that a file can be applied again after one of
		// a step's statements has timed out. A column is named as TABLE.COLUMN.
		"unlessColumn": `set @step = if(exists (select 1 from information_schema.columns
		where table_schema = ` + database + ` and concat(table_name, '.', column_name) = '{arg}'), 'do 0',
	'`,
		"unlessIndex": `set @step = if(exists (select 1 from information_schema.statistics
		where table_schema = ` + database + ` and index_name = '{arg}'), 'do 0',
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
	for _, step := range missing {
		scripts = append(scripts, set.renderScript(step.source+step.recordVersion, placeholders, schemaPrefix))
	}

	script := strings.Join(scripts, "\n")
	if set.isStore() {
		script = limitLockWait + script + restoreLockWait
	}
	return []fragment{{sql: script}}
}
