package tables

import (
	"context"
	"database/sql"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency"
)

// Dialect is how PostgreSQL, MySQL or SQLite takes statements and runs transactions. Each subject has its own SQL for them, see [Choose].
type Dialect interface {
	// prepare returns a text and its arguments as drivers take them. It executes all statements of the text but the last one if
	// they cannot be sent at once. In a text, arguments must first appear in ascending order, because some drivers of SQLite bind
	// them in that order.
	prepare(ctx context.Context, conn *sql.Conn, text string, args []any) (string, []any, error)

	// Begin begins a transaction for the store itself.
	Begin(ctx context.Context, conn *sql.Conn) error
	// Rollback returns a statement that undoes the transaction and releases what its handler has locked. IsEnded reports whether it
	// failed because there was no transaction.
	Rollback() string
	IsEnded(err error) bool
	// Committed returns when a successful COMMIT that began at that time surely survives a failover.
	Committed(ctx context.Context, began time.Time, exec Exec) error

	// IsDuplicate reports whether err says that there is a row with the same key. Most databases return no row instead.
	IsDuplicate(err error) bool
	// Judge returns who caused an error.
	Judge(err error) idempotency.Fault
	// IsEmbedded reports whether the database runs in this process. Then it always answers, and one transaction writes at a time.
	IsEmbedded() bool
}

// Exec executes a statement on the connection that wrote or read a claim, and returns the number of rows. After a failover,
// another connection may lead to a server that never had the claim.
type Exec func(ctx context.Context, statement string) (rows int64, err error)

// Choose returns the value for a dialect. Vitess gets that of MySQL.
func Choose[T any](d Dialect, postgreSQL, mySQL, sqlite T) (chosen T) {
	switch d.(type) {
	case PostgreSQL:
		chosen = postgreSQL
	case MySQL, Vitess:
		chosen = mySQL
	case SQLite:
		chosen = sqlite
	}
	return chosen
}

// LevelName returns a level as SQL and pgx spell it, or "" for [sql.LevelDefault].
func LevelName(level sql.IsolationLevel) string {
	if level == sql.LevelDefault {
		return ""
	}
	return strings.ToLower(level.String())
}

// ParseLevel returns the level that has this name in a database, or [sql.LevelDefault].
func ParseLevel(name string) sql.IsolationLevel {
	for level := range sql.LevelLinearizable {
		if strings.EqualFold(level.String(), strings.ReplaceAll(name, "-", " ")) {
			return level
		}
	}
	return sql.LevelDefault
}
