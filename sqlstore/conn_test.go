package sqlstore_test

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
)

func TestRawStopsWaitingForAFullPool(t *testing.T) {
	t.Parallel()
	b := open(t, pgtest.Config(t, 1).ConnConfig, 1)
	only, err := b.Pool.Conn(t.Context())
	require.NoError(t, err)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	conn, err := b.DB().Conn(ctx)
	require.NoError(t, err)
	defer func() { _, _, _ = only.Close(), conn.Close(), b.DB().Close() }()
	waits, result := b.Pool.Stats().WaitCount, make(chan error, 1)

	go func() {
		result <- conn.Raw(func(conn any) error { return conn.(interface{ Raw(func(any) error) error }).Raw(nil) })
	}()
	await.True(t, func() bool { return b.Pool.Stats().WaitCount > waits })
	cancel()

	require.ErrorIs(t, <-result, context.Canceled)
}
