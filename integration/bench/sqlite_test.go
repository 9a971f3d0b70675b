package bench

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	"modernc.org/sqlite"

	"github.com/watermill-idempotency/idempotency/internal/testkit/rewritetest"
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

	noServer := backendSQL{sessions: "select 0 where false", walPosition: "select 0"}
	db := &backend{sql: noServer, admin: admin}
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

func (c countedSQLite) ExecContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Result, error) {
	c.db.trips.Add(1)
	c.db.countBatch(query)
	return c.sqliteConn.ExecContext(ctx, query, args)
}

func (c countedSQLite) QueryContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Rows, error) {
	c.db.trips.Add(1)
	return c.sqliteConn.QueryContext(ctx, query, args)
}
