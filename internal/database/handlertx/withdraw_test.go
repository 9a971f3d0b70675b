package handlertx_test

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/handlertx"
	"github.com/watermill-idempotency/idempotency/internal/fault"
	"github.com/watermill-idempotency/idempotency/internal/limits"
	"github.com/watermill-idempotency/idempotency/internal/wait"
)

// distantStore has the committed claims of an event's transaction, and takes a while to forget each.
type distantStore struct {
	handlertx.ClaimStore
	handlertx.Conn
	forgotten int
}

func (*distantStore) ClaimedAt() time.Time { return time.Time{} }

func (*distantStore) Lookup(context.Context, idempotency.Key) (*idempotency.Record, error) {
	return &idempotency.Record{}, nil
}

func (s *distantStore) Forget(ctx context.Context, _ idempotency.Key) (bool, error) {
	if wait.Sleep(ctx, 50*time.Millisecond) {
		s.forgotten++
	}
	return true, ctx.Err()
}

func TestWithdrawHasTimeForALargeBatch(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		store := &distantStore{}
		e := (&handlertx.Levels{}).NewEventTx(idempotency.Key{}, &handlertx.Session{}, store, nil)
		e.Others = make([]idempotency.Claim, limits.MaxBatchEvents-1)
		e.Expose()
		ctx, cancel := wait.Detached(t.Context())
		defer cancel()

		err := e.Withdraw(ctx, store)

		require.ErrorIs(t, err, idempotency.ErrTxEnded)
		require.Equal(t, limits.MaxBatchEvents, store.forgotten)
	})
}

// lockedStore has a claim that a lost session keeps locked.
type lockedStore struct{ distantStore }

func (*lockedStore) Claim(ctx context.Context, _ idempotency.Claim) (idempotency.Tx, *idempotency.Record, error) {
	<-ctx.Done()
	return nil, nil, ctx.Err()
}

func TestOnlyTheFirstWaitForALostSessionIsShort(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		store := &lockedStore{}
		e := (&handlertx.Levels{}).NewEventTx(idempotency.Key{}, &handlertx.Session{}, store, nil)
		e.Expose()
		e.NoteConnectionLost()

		for _, want := range []time.Duration{time.Second, limits.CleanupTimeout, limits.CleanupTimeout} {
			ctx, cancel := wait.Detached(t.Context())
			start := time.Now()

			err := e.Withdraw(ctx, store)
			cancel()

			require.ErrorIs(t, err, fault.ErrUnsettled)
			require.Equal(t, want, time.Since(start))
		}
	})
}
