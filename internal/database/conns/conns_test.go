package conns_test

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/conns"
	"github.com/watermill-idempotency/idempotency/internal/testkit/leaktest"
)

func TestMain(m *testing.M) { leaktest.Main(m) }

func usage() (inUse, size int) { return 1, 1 }

func connect(context.Context) (string, error) { return "connection", nil }

func TestLimitOf(t *testing.T) {
	t.Parallel()
	pool, other := new(int), new(int)

	require.Equal(t, 3, cap(conns.LimitOf(pool, 4)), "one connection is left to others")
	require.Equal(t, 1, cap(conns.LimitOf(other, 1)))
	first, second := conns.LimitOf(pool, 4), conns.LimitOf(pool, 4)
	require.Equal(t, first, second, "stores on a pool share its limit")
	require.NotEqual(t, first, conns.LimitOf(other, 4))
	require.Greater(t, cap(conns.LimitOf(new(int), 0)), 10_000, "a pool without a bound")
}

func TestAcquire(t *testing.T) {
	t.Parallel()

	t.Run("WaitIsBounded", func(t *testing.T) {
		t.Parallel()
		synctest.Test(t, func(t *testing.T) {
			limit := make(conns.Limit, 1)
			_, err := conns.AcquireOrFail(t.Context(), limit, usage, connect)
			require.NoError(t, err)
			began := time.Now()

			_, err = conns.AcquireOrFail(t.Context(), limit, usage, connect)

			require.ErrorIs(t, err, idempotency.ErrSetup)
			require.ErrorContains(t, err, "increase the pool size (currently 1), allowing one connection per in-flight message")
			require.Equal(t, 10*time.Second, time.Since(began))
			limit.Release()
			_, err = conns.AcquireOrFail(t.Context(), limit, usage, connect)
			require.NoError(t, err)
		})
	})

	t.Run("WaitForOthersIsBounded", func(t *testing.T) {
		t.Parallel()
		synctest.Test(t, func(t *testing.T) {
			limit := make(conns.Limit, 1)

			_, err := conns.AcquireOrFail(t.Context(), limit, usage, func(ctx context.Context) (string, error) {
				<-ctx.Done() // others use all connections
				return "", ctx.Err()
			})

			require.ErrorIs(t, err, idempotency.ErrSetup)
			require.Empty(t, limit)
		})
	})

	t.Run("ContextEndsTheWait", func(t *testing.T) {
		t.Parallel()
		limit := make(conns.Limit, 1)
		limit <- struct{}{}
		ctx, cancel := context.WithCancel(t.Context())
		cancel()

		_, err := conns.AcquireOrFail(ctx, limit, usage, connect)

		require.ErrorIs(t, err, context.Canceled)
		require.NotErrorIs(t, err, idempotency.ErrSetup)
	})

	t.Run("ServerThatDoesNotAnswer", func(t *testing.T) {
		t.Parallel()
		synctest.Test(t, func(t *testing.T) {
			limit := make(conns.Limit, 1)

			_, err := conns.AcquireOrFail(t.Context(), limit, func() (inUse, size int) { return 1, 4 }, func(ctx context.Context) (string, error) {
				<-ctx.Done()
				return "", errors.New("timeout")
			})

			require.ErrorContains(t, err, "connect: timeout")
			require.NotErrorIs(t, err, idempotency.ErrSetup)
			require.Empty(t, limit)
		})
	})
}
