package outbox_test

import (
	"context"
	"errors"
	"testing"

	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// setupOnStore returns a service whose outbox has the DB of its store in place of the pool.
func setupOnStore(t *testing.T, connections int) *service {
	t.Helper()
	s := setup(t)
	s.db = stdlib.OpenDB(*pgtest.Config(t, 1).ConnConfig)
	s.db.SetMaxOpenConns(connections)
	t.Cleanup(func() { require.NoError(t, s.db.Close()) })
	store, err := sqlstore.New(t.Context(), s.db, sqlstore.PostgreSQL(), sqlstore.WithSchema(s.schema))
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, store.DB().Close()) })
	s.store, s.Outbox = store, s.instance(t, store.DB()).Outbox
	return s
}

func TestFailureLeavesNoTransactionInThePool(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s := setupOnStore(t, 1)
		var session int
		require.NoError(t, s.db.QueryRowContext(t.Context(), "select pg_backend_pid()").Scan(&session))
		s.exec(t, "drop table {table}")

		_, _, err := s.Backlog(t.Context())

		require.Error(t, err)
		var isOpen bool
		err = s.pool.QueryRow(t.Context(), "select exists (select from pg_stat_activity where pid = $1 and state like 'idle in%')", session).Scan(&isOpen)
		require.NoError(t, err)
		require.False(t, isOpen)
	})
}

func TestBacklogDoesNotCommitAHandler(t *testing.T) {
	t.Parallel()
	s := setupOnStore(t, 2)
	errHandler := errors.New("out of paper")

	err := s.handle(t, func(ctx context.Context) error {
		require.NoError(t, s.Publish("labels", label(ctx, "1")))
		_, _, err := s.Backlog(ctx)
		require.NoError(t, err)
		return errHandler
	})

	require.ErrorIs(t, err, errHandler)
	require.Zero(t, s.waiting(t))
}

func TestForwardStopsWhileThePoolIsFull(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s := setupOnStore(t, 1)
		stop := s.instance(t, s.store.(*sqlstore.Store).DB()).forward(t, newBroker())
		pass(0)
		conn, err := s.db.Conn(t.Context())
		require.NoError(t, err)
		defer func() { require.NoError(t, conn.Close()) }()
		waits := s.db.Stats().WaitCount
		await.True(t, func() bool { return s.db.Stats().WaitCount > waits })

		requireStopsInTime(t, stop)
	})
}
