package idempotency_test

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/internal/limits"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
)

// heartbeatStore disturbs the rows that show that a paused handler is still running an event.
type heartbeatStore struct {
	*idempotencytest.MemStore
	commit  func(ctx context.Context, tx idempotency.Tx, n int64) error
	commits atomic.Int64

	failsNextDeletion atomic.Bool
}

func (s *heartbeatStore) Claim(ctx context.Context, c idempotency.Claim) (idempotency.Tx, *idempotency.Record, error) {
	tx, record, err := s.MemStore.Claim(ctx, c)
	if tx == nil || !pause.Owns(c.SubscriberID) {
		return tx, record, err
	}

	return hookedTx{Tx: tx, commit: func(ctx context.Context) error {
		defer func() { _ = tx.Rollback(ctx) }()
		return s.commit(ctx, tx, s.commits.Add(1))
	}}, nil, nil
}

func (s *heartbeatStore) Forget(ctx context.Context, key idempotency.Key) (bool, error) {
	if s.failsNextDeletion.Swap(false) {
		return false, errDown
	}
	return s.MemStore.Forget(ctx, key)
}

func TestHeartbeatsOfAPausedHandler(t *testing.T) {
	t.Parallel()
	const failureLine = "can't update the heartbeat"

	// start pauses a handler during a long event, and returns just after the poll that notices it.
	start := func(t *testing.T, store *heartbeatStore) (p *pausable, heartbeats func() int) {
		p = newPausable(t)
		store.MemStore = p.store.MemStore
		idem, err := idempotency.New(store, idempotency.WithSubscriberPrefix(""), idempotency.WithPause(), idempotency.WithLogger(p.logs.Brief()))
		require.NoError(t, err)
		idem.Install(p.Router)
		p.addConsumer("shipping", "orders", handlerOf(func() error { <-time.After(15 * time.Second); return nil }))
		p.start(t)
		t.Cleanup(func() { wait(time.Minute) }) // Closing the router during the event would stop the clock.
		p.publish(t, "orders", order("1"))
		require.NoError(t, stores.Commit(t.Context(), p.store, idempotency.Claim{Key: idempotency.Key(pause.Key("shipping"))}))
		wait(limits.PauseInterval)

		return p, func() int {
			stats, err := p.store.Stats(t.Context())
			require.NoError(t, err)
			for _, s := range stats {
				if s.SubscriberID == pause.RunningPrefix+"shipping" {
					return int(s.Claims)
				}
			}
			return 0
		}
	}

	inBubble(t, "PassARowThatADeadConnectionHasLocked", func(t *testing.T) {
		store := &heartbeatStore{commit: func(ctx context.Context, tx idempotency.Tx, n int64) error {
			if n == 1 {
				<-ctx.Done()
				return ctx.Err()
			}
			return tx.Commit(ctx, nil)
		}}
		p, heartbeats := start(t, store)

		wait(limits.HedgeDelay)
		require.Equal(t, 1, heartbeats())

		// The deletion that fails is that of the row that was never committed.
		store.failsNextDeletion.Store(true)
		p.requireEffects(1)
		require.Zero(t, heartbeats())
		require.Len(t, p.logs.With(failureLine), 1)
	})

	inBubble(t, "AreDeletedAfterALostResponse", func(t *testing.T) {
		p, heartbeats := start(t, &heartbeatStore{commit: func(ctx context.Context, tx idempotency.Tx, n int64) error {
			if n <= 2 {
				return errors.Join(tx.Commit(ctx, nil), errDown)
			}
			return tx.Commit(ctx, nil)
		}})
		require.Equal(t, 2, heartbeats())

		p.requireEffects(1)

		require.Zero(t, heartbeats())
		require.Len(t, p.logs.With(failureLine), 1)
	})

	inBubble(t, "StayIfTheNextOneFails", func(t *testing.T) {
		p, heartbeats := start(t, &heartbeatStore{commit: func(ctx context.Context, tx idempotency.Tx, n int64) error {
			if n > 1 {
				return errDown
			}
			return tx.Commit(ctx, nil)
		}})

		wait(limits.PauseInterval)

		require.Equal(t, 1, heartbeats())
		p.requireEffects(1)
	})
}
