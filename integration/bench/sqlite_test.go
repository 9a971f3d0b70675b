package bench

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	"modernc.org/sqlite"

	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/testkit/rewritetest"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

const sqliteSettings = "?_pragma=journal_mode(WAL)&_pragma=busy_timeout(5000)&_txlock=immediate"

var sqliteStatements = backendSQL{
	insertLabel: "insert into label values (?)",
	sessions:    "select 0 where false",
	walPosition: "select 0",
	timeLayout:  tables.SQLiteTimeLayout,
}

// openSQLiteBackend returns a backend with the recommended settings and a table of labels. SQLite
// has no round trips, so the backend counts the calls of its driver instead.
func openSQLiteBackend(b *testing.B) *backend {
	b.Helper()

	source := filepath.Join(b.TempDir(), "shop.db") + sqliteSettings
	admin, err := sql.Open("sqlite", source)
	require.NoError(b, err)
	b.Cleanup(func() { require.NoError(b, admin.Close()) })

	db := &backend{sql: sqliteStatements, admin: admin, reads: func(*testing.B) usage { return nil }}
	db.exec(b, "create table label (order_id text primary key)")

	connector := rewritetest.Wrap(rewritetest.ConnectorFor(&sqlite.Driver{}, source), func(conn driver.Conn) driver.Conn {
		return countedSQLite{sqliteConn: conn.(sqliteConn), db: db}
	})
	db.useSQLStore(b, sql.OpenDB(connector), sqlstore.SQLite())
	return db
}

type sqliteConn interface {
	driver.Conn
	driver.ConnBeginTx
	driver.ExecerContext
	driver.QueryerContext
	driver.SessionResetter
	driver.Validator
}

type countedSQLite struct {
	sqliteConn

	db *backend
}

// BeginTx also counts the statement that will end the transaction.
func (c countedSQLite) BeginTx(ctx context.Context, opts driver.TxOptions) (driver.Tx, error) {
	c.db.statements.Add(2)
	return c.sqliteConn.BeginTx(ctx, opts)
}

func (c countedSQLite) ExecContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Result, error) {
	c.db.trips.Add(1)
	c.db.statements.Add(countStatements([]byte(query), false))
	c.db.countBatch(query)
	return c.sqliteConn.ExecContext(ctx, query, args)
}

func (c countedSQLite) QueryContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Rows, error) {
	c.db.trips.Add(1)
	c.db.statements.Add(countStatements([]byte(query), false))
	return c.sqliteConn.QueryContext(ctx, query, args)
}
