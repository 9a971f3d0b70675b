package migrations

import "fmt"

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
