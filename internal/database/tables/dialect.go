package tables

import (
	"context"
	"database/sql"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/nested"
)

// Dialect holds the differences between PostgreSQL, MySQL and SQLite.
type Dialect interface {
	versioned
	parkingDialect

	// statements returns the texts for these tables. The function in replaces "{schema}" in a text.
	statements(in func(text string) string) Statements
	// prepare returns a text and its arguments as drivers take them. It executes all statements of the text but the last one if
	// they cannot be sent at once.
	prepare(ctx context.Context, conn *sql.Conn, text string, args []any) (string, []any, error)
	// beginWithClaim begins a handler's transaction, executes [Statements.Claim] and reads what it returns.
	beginWithClaim(ctx context.Context, conn Conn, text string, args []any, isSerializable bool) (Claimed, error)

	// Begin begins a transaction for the store itself.
	Begin(ctx context.Context, conn *sql.Conn) error
	// IsDuplicate reports whether err says that there is a row with the same key. Most databases return no row instead.
	IsDuplicate(err error) bool
	// Check takes the mark that Claim returned, and Commit ends the transaction. One of them returns [session.ErrEnded] unless the
	// current transaction holds the claim.
	Check(ctx context.Context, conn *sql.Conn, mark string) error
	Commit(ctx context.Context, conn *sql.Conn) error
	// IsGone reports whether a failed statement has rolled back the transaction, so that the next one would commit by itself.
	IsGone(ctx context.Context, conn *sql.Conn) bool
	// Rollback returns a statement that undoes the transaction and releases what its handler has locked. IsEnded reports whether it
	// failed because there was no transaction.
	Rollback() string
	IsEnded(err error) bool
	// Committed returns when a successful COMMIT that began at that time surely survives a failover.
	Committed(ctx context.Context, began time.Time, exec Exec) error

	// levels returns how the pool isolates transactions.
	levels(ctx context.Context, db *sql.DB) (*nested.Levels, error)
	// Judge returns who caused an error.
	Judge(err error) idempotency.Fault
	// IsEmbedded reports whether the database runs in this process. Then it always answers, and one transaction writes at a time.
	IsEmbedded() bool

	// Migrate brings the tables to the latest version, or creates them. schema is "" for the default.
	Migrate(ctx context.Context, db *sql.DB, schema string) error
	// inspect returns the dialect as this server understands it, the quoted schema, with a dot, and the identity of the tables.
	// It fails if claims would not last.
	inspect(ctx context.Context, db *sql.DB, schema string) (d Dialect, quoted, identity string, err error)
}

// Exec executes a statement on the connection that wrote or read a claim, and returns the number of rows. After a failover,
// another connection may lead to a server that never had the claim.
type Exec func(ctx context.Context, statement string) (rows int64, err error)
