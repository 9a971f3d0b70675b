package bench

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"path/filepath"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	"modernc.org/sqlite"

	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// openSQLiteBackend returns a backend with the recommended settings and only the store's tables.
// SQLite has no round trips, so the backend counts statements instead.
func openSQLiteBackend(b *testing.B) *backend {
	b.Helper()

	const settings = "?_pragma=journal_mode(WAL)&_pragma=busy_timeout(5000)&_txlock=immediate"
	source := filepath.Join(b.TempDir(), "shop.db") + settings
	admin, err := sql.Open("sqlite", source)
	require.NoError(b, err)
	b.Cleanup(func() { require.NoError(b, admin.Close()) })

	db := &backend{admin: admin}
	db.useSQLStore(b, sql.OpenDB(sqliteConnector{source: source, statements: &db.trips}), sqlstore.SQLite())
	return db
}

type sqliteConnector struct {
	source     string
	statements *atomic.Int64
}

func (sqliteConnector) Driver() driver.Driver {
	return &sqlite.Driver{}
}

func (c sqliteConnector) Connect(context.Context) (driver.Conn, error) {
	conn, err := c.Driver().Open(c.source)
	if err != nil {
		return nil, err
	}
	return countedSQLite{sqliteConn: conn.(sqliteConn), statements: c.statements}, nil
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

	statements *atomic.Int64
}

func (c countedSQLite) ExecContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Result, error) {
	c.statements.Add(1)
	return c.sqliteConn.ExecContext(ctx, query, args)
}

func (c countedSQLite) QueryContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Rows, error) {
	c.statements.Add(1)
	return c.sqliteConn.QueryContext(ctx, query, args)
}
