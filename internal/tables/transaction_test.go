package tables_test

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/tables"
)

func TestWriteCleansUpAfterPanic(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		dialect  tables.Dialect
		wantOpen int
	}{
		"PostgreSQL": {dialect: tables.PostgreSQL{}, wantOpen: 0},
		"SQLite":     {dialect: tables.SQLite{}, wantOpen: 1},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var last string
			db := openFake(t, func(_ context.Context, query string) error {
				last = query
				return nil
			})
			store := &tables.Tables{
				Dialect: test.dialect,
				Access:  func(do func(*sql.DB) error) error { return do(db) },
			}

			require.PanicsWithValue(t, "bug", func() {
				_ = store.Write(t.Context(), func(tables.Conn) error { panic("bug") })
			})

			require.Equal(t, test.dialect.Rollback(), last)
			require.Equal(t, test.wantOpen, db.Stats().OpenConnections)
		})
	}
}

// openFake returns a pool that passes every statement to exec.
func openFake(t *testing.T, exec func(ctx context.Context, query string) error) *sql.DB {
	t.Helper()
	db := sql.OpenDB(&fakeConn{exec: exec})
	t.Cleanup(func() { require.NoError(t, db.Close()) })
	return db
}

type fakeConn struct {
	driver.Connector
	driver.Conn

	exec func(ctx context.Context, query string) error
}

func (c *fakeConn) Connect(context.Context) (driver.Conn, error) { return c, nil }

func (*fakeConn) Close() error { return nil }

func (c *fakeConn) ExecContext(ctx context.Context, query string, _ []driver.NamedValue) (driver.Result, error) {
	return driver.ResultNoRows, c.exec(ctx, query)
}
