package tables

import (
	"context"
	"database/sql"
	"time"

	"github.com/watermill-idempotency/idempotency"
)

// Dialect covers the ways in which databases differ in accepting statements, running transactions
// and reporting errors. It doesn't translate SQL: each subpackage has its own statements for each
// database, and picks them with [Choose].
type Dialect interface {
	// adapt converts a query and its arguments to the form that the driver accepts.
	//
	// A query's parameters must first appear in ascending order, because some SQLite drivers bind
	// them by order of appearance.
	adapt(query string, args []any) (adaptedQuery, error)

	// Begin begins one of the store's own transactions.
	Begin(ctx context.Context, conn *sql.Conn) error

	// Rollback returns the SQL that rolls back a transaction and releases any locks that its
	// handler took.
	Rollback() string

	// IsEnded reports whether a rollback failed only because there was no transaction.
	IsEnded(err error) bool

	// AwaitDurable is called after a successful COMMIT that was sent at began. It waits until the
	// transaction is sure to survive a failover.
	AwaitDurable(ctx context.Context, began time.Time, exec Exec) error

	// IsDuplicate reports whether an insert failed because its key already exists. Only MySQL
	// reports that as an error; on other databases, the library's inserts return no row instead.
	IsDuplicate(err error) bool

	// Judge decides whether the handler or the database caused an error.
	Judge(err error) idempotency.Fault

	// IsEmbedded reports whether the database runs inside this process. An embedded database always
	// responds, and allows one writer at a time.
	IsEmbedded() bool
}

// adaptedQuery is a query in the form that the driver accepts.
type adaptedQuery struct {
	// leading holds all but the last of the query's statements, if they can't be sent together.
	leading []string

	query string
	args  []any
}

// Exec runs a statement and returns its row count. It must use the connection that wrote or read
// the claim, because after a failover another connection could reach a server that never had the
// claim.
type Exec func(ctx context.Context, statement string) (rows int64, err error)

// Choose returns the argument that corresponds to the dialect. Vitess counts as MySQL. Any other
// type, even one that wraps a dialect, gets the zero value.
func Choose[T any](d Dialect, postgreSQL, mySQL, sqlite T) T {
	switch d.(type) {
	case PostgreSQL:
		return postgreSQL
	case MySQL, Vitess:
		return mySQL
	case SQLite:
		return sqlite
	default:
		var zero T
		return zero
	}
}
