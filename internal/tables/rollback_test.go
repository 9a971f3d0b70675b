package tables_test

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/tables"
)

func TestRollbackAfterCancellationTimesOut(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		db := openFake(t, func(ctx context.Context, _ string) error {
			select {
			case <-ctx.Done():
				return ctx.Err()
			case <-time.After(time.Hour):
				return nil
			}
		})
		conn, err := db.Conn(t.Context())
		require.NoError(t, err)
		defer func() { _ = conn.Close() }()
		ctx, cancel := context.WithCancel(t.Context())
		cancel()

		err = tables.Rollback(ctx, tables.PostgreSQL{}, conn)

		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.Zero(t, db.Stats().OpenConnections)
	})
}
