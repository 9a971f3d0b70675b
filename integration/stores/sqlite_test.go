package stores

import (
	"context"
	"database/sql"
	"errors"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

func TestDurability(t *testing.T) {
	t.Parallel()
	b := sqltest.Open(t, dbtest.OpenDB(t, "sqlite", "file:"+filepath.Join(t.TempDir(), "test.db")+"?_pragma=journal_mode(WAL)&_pragma=synchronous(NORMAL)", 4), sqlstore.SQLite(), "")
	tx, _, err := b.Claim(t.Context(), dbtest.Event)
	require.NoError(t, err)
	var synchronous int

	require.NoError(t, tx.Raw().(*sql.Tx).QueryRowContext(t.Context(), "pragma synchronous").Scan(&synchronous))

	require.Equal(t, 2, synchronous, "a power failure must not lose the commit")
	require.NoError(t, tx.Commit(t.Context(), nil))
}

func TestKeptConn(t *testing.T) {
	t.Parallel()
	s, log := dbtest.Modernc.Open(t), &logtest.Log{}
	keep := func() *sql.Conn {
		conn, err := s.DB().Conn(t.Context())
		require.NoError(t, err)
		t.Cleanup(func() { require.NoError(t, conn.Close()) })
		return conn
	}
	const line = "statement ran without the message's context"
	conn := keep()
	statement := dbtest.WriteLabel
	deliver := s.Subscribe(t, func(ctx context.Context, _ *sql.DB) error { return dbtest.ErrorOf(conn.ExecContext(ctx, statement)) },
		idempotency.WithLogger(log.Logger()))

	require.NoError(t, deliver("1"))
	require.ErrorIs(t, deliver("2"), idempotency.ErrTxEnded)
	require.Empty(t, log.With(line))

	conn, statement = keep(), "select * from own"
	require.NoError(t, dbtest.ErrorOf(conn.ExecContext(t.Context(), "create temp table own (n integer)")))
	require.NoError(t, errors.Join(deliver("3"), deliver("4")))
	require.Len(t, log.With(line), 1)

	statement = dbtest.WriteLabel
	require.ErrorContains(t, deliver("5"), "needs the message's context")
	dbtest.RequireEffects(t, s.Backend, map[string]int{"label": 1})
}

// scannerFunc is a [sql.Scanner] that ignores the column.
type scannerFunc func() error

func (f scannerFunc) Scan(any) error { return f() }

// Package database/sql locks the connection during the scan if the rows have a ScanColumn method.
func TestScannerQueriesItsTransaction(t *testing.T) {
	t.Parallel()
	s := dbtest.Modernc.Open(t)
	var nested int
	deliver := s.Subscribe(t, func(ctx context.Context, db *sql.DB) error {
		tx, err := db.BeginTx(ctx, nil)
		require.NoError(t, err)
		lookUp := scannerFunc(func() error { return tx.QueryRowContext(ctx, "select 2").Scan(&nested) })
		return errors.Join(tx.QueryRowContext(ctx, "select 1").Scan(lookUp), tx.Commit())
	})

	require.NoError(t, deliver("1"))

	require.Equal(t, 2, nested)
}
