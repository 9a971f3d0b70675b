package migrations

import "fmt"

// addColumnUnlessExists is the template that replaces a match of [addColumnOnSQLite] in a generated
// file. SQLite has no conditional ALTER TABLE, but documents this way to make the same change; see
// https://www.sqlite.org/lang_altertable.html#otheralter. Other connections notice the column
// because of the table that comes and goes.
//
// The SELECT is there for [folder.hasStep].
const addColumnUnlessExists = `select 'unless it has been done: alter table $1 add column $2 $3';
pragma writable_schema = on;
update main.sqlite_master
set sql = substr(sql, 1, instr(lower(sql), 'primary key') - 1) || '$2 $3, ' || substr(sql, instr(lower(sql), 'primary key'))
where type = 'table' and name = '$1' and not exists (select 1 from pragma_table_info('$1', 'main') where name = '$2');
pragma writable_schema = reset;
create table main.idempotency_schema_changed (id integer);
drop table main.idempotency_schema_changed;
`

// firstVersionWithAddedColumns is the store's first step that uses [addColumnUnlessExists].
const firstVersionWithAddedColumns = 7

// sqliteGenerator is the [generator] for SQLite.
type sqliteGenerator struct{}

// recordVersionSQL implements [generator].
func (sqliteGenerator) recordVersionSQL(set Set, _, to int) string {
	if set.isStore() && to >= firstVersionWithAddedColumns {
		// In defensive mode, the sqlite3 shell refuses [addColumnUnlessExists] but carries on with the file.
		return fmt.Sprintf("insert or ignore into main.idempotency_schema select %d "+
			"from pragma_table_info('idempotency_claim', 'main') where name = 'ordering_key'", to)
	}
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
func (sqliteGenerator) stepScripts(_ Set, missing, _ []step, schemaPrefix string) []fragment {
	var fragments []fragment
	for _, script := range renderStepsAfter(0, missing, schemaPrefix) {
		fragments = append(fragments, fragment{sql: addColumnOnSQLite.ReplaceAllString(script, addColumnUnlessExists)})
	}
	return fragments
}
