package tables

import "time"

// These layouts format a UTC time with the precision of each database's time columns. SQLite
// compares times as strings, so its layout must match the stored values exactly.
const (
	PostgreSQLTimeLayout = "2006-01-02T15:04:05.000000Z"
	MySQLTimeLayout      = "2006-01-02 15:04:05.000000"
	SQLiteTimeLayout     = "2006-01-02T15:04:05.000Z"
)

// FormatTime returns a time as an argument for a statement, truncated to the database's precision.
func (t *Tables) FormatTime(at time.Time) string {
	layout := Choose(t.Dialect, PostgreSQLTimeLayout, MySQLTimeLayout, SQLiteTimeLayout)
	return at.UTC().Format(layout)
}
