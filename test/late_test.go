package idempotency_test

import (
	"context"
	"errors"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
)

// lateWrites stands for goroutines that write through a store's DB just after their handler has
// returned.
type lateWrites struct {
	mu     sync.Mutex
	writes []chan string
}

// start returns a channel that's closed when the write is over.
func (l *lateWrites) start(ctx context.Context) <-chan struct{} {
	fate, done := make(chan string, 1), make(chan struct{})
	go func() {
		defer close(done)
		<-time.After(time.Nanosecond)

		joined, err := handlerctx.JoinTx(ctx, func(any) bool { return true })
		joined.Leave()
		switch {
		case joined != nil:
			fate <- "joined"
		case err == nil:
			fate <- "pool"
		case errors.Is(err, idempotency.ErrTxEnded):
			fate <- "refused"
		default:
			fate <- "canceled"
		}
	}()

	l.mu.Lock()
	defer l.mu.Unlock()
	l.writes = append(l.writes, fate)
	return done
}

// fates waits for the writes, and lists what became of them in the order that they were started.
func (l *lateWrites) fates() string {
	var fates []string
	for _, fate := range l.writes {
		fates = append(fates, <-fate)
	}
	return strings.Join(fates, " ")
}

// soloWrappingStore also wraps the transactions of events that run alone.
type soloWrappingStore struct{ *batchingStore }

func (s soloWrappingStore) Claim(ctx context.Context, claim idempotency.Claim) (idempotency.Tx, *idempotency.Record, error) {
	tx, record, err := s.batchingStore.Claim(ctx, claim)
	if tx != nil {
		tx = s.wrap(tx)
	}
	return tx, record, err
}

func TestLateWrite(t *testing.T) {
	t.Parallel()

	// Each function ends the first transaction, a minute after the handler has returned.
	for name, c := range map[string]struct {
		commit func(ctx context.Context, tx idempotency.Tx) error
		want   string
	}{
		"Committed": {want: "pool", commit: func(ctx context.Context, tx idempotency.Tx) error {
			return tx.Commit(ctx, nil)
		}},
		"RolledBack": {want: "refused pool", commit: func(ctx context.Context, tx idempotency.Tx) error {
			return errors.Join(idempotency.ErrRolledBack, tx.Rollback(ctx))
		}},
		"CommittedWithoutAResponse": {want: "pool", commit: func(ctx context.Context, tx idempotency.Tx) error {
			return errors.Join(errDown, tx.Commit(ctx, nil))
		}},
		"RolledBackWithoutAResponse": {want: "refused pool", commit: func(ctx context.Context, tx idempotency.Tx) error {
			return errors.Join(errDown, tx.Rollback(ctx))
		}},
	} {
		for kind, eventIDs := range map[string][]string{"Alone": {"a"}, "Batch": {"a", "b"}} {
			inBubble(t, name+"/"+kind, func(t *testing.T) {
				b, late := newBatching(t), &lateWrites{}
				b.middleware(t, soloWrappingStore{b.store}).Install(b.Router)
				b.add("count")
				b.start(t)
				var previous <-chan struct{}
				var firstTx atomic.Value
				b.store.wrap = func(tx idempotency.Tx) idempotency.Tx {
					return hookedTx{Tx: tx, commit: func(ctx context.Context) error {
						if firstTx.Load() != tx.Raw() {
							return tx.Commit(ctx, nil)
						}
						<-time.After(time.Minute)
						return c.commit(ctx, tx)
					}}
				}
				b.then = func(msgs []*message.Message) error {
					last := msgs[len(msgs)-1]
					if last.UUID != order(eventIDs[len(eventIDs)-1]).UUID {
						return nil
					}

					// Neither a later run nor a callback may deadlock by waiting for the goroutine.
					if !firstTx.CompareAndSwap(nil, handlerctx.From(last.Context()).Tx) {
						<-previous
					}
					done := late.start(context.WithoutCancel(last.Context()))
					previous = done
					return idempotency.AfterCommit(msgs[0].Context(), func(context.Context) error { <-done; return nil })
				}

				msgs := b.together(orders(eventIDs...)...)
				wait(time.Hour)

				require.NotContains(t, replies(msgs), "n")
				require.Equal(t, c.want, late.fates())
			})
		}
	}

	inBubble(t, "IsRefusedIfTheOutcomeStaysUnknown", func(t *testing.T) {
		b, late := setup(t, subscriber), &lateWrites{}
		ctx, recall := context.WithCancel(t.Context())
		b.store.commit = func(context.Context) error { <-time.After(time.Second); recall(); return errDown }

		_, _ = b.Middleware.Middleware(func(msg *message.Message) ([]*message.Message, error) {
			late.start(context.WithoutCancel(msg.Context()))
			return nil, nil
		})(message.NewMessageWithContext(ctx, "1", nil))

		require.Equal(t, "refused", late.fates())
	})

	inBubble(t, "HeedsItsContext", func(t *testing.T) {
		b, late := setup(t, subscriber), &lateWrites{}
		b.store.commit = func(context.Context) error { <-time.After(time.Minute); return nil }
		cancel := func() {}

		require.NoError(t, runHandler(t, b, func(ctx context.Context) {
			ctx, cancel = context.WithTimeout(context.WithoutCancel(ctx), time.Second)
			late.start(ctx)
		}))

		require.Equal(t, "canceled", late.fates())
		cancel()
	})

	inBubble(t, "OfTheRunThatAsksForACallIsRefused", func(t *testing.T) {
		b, late := setup(t, subscriber), &lateWrites{}
		pay := idempotency.Call[int, int]{Name: "pay", Do: func(_ context.Context, _ string, cents int) (int, error) { return cents, nil }}

		require.NoError(t, runHandler(t, b, func(ctx context.Context) {
			late.start(context.WithoutCancel(ctx))
			_, _ = pay.Once(ctx, "P-1", 1)
		}))

		require.Equal(t, "refused pool", late.fates())
	})

	inBubble(t, "OfAFinalFailureCallbackGoesToThePool", func(t *testing.T) {
		b, late := setup(t, subscriber), &lateWrites{}

		_, err := b.Middleware.Middleware(func(msg *message.Message) ([]*message.Message, error) {
			late.start(context.WithoutCancel(msg.Context()))
			require.NoError(t, idempotency.OnFinalFailure(msg.Context(), func(ctx context.Context, _ error) error {
				late.start(context.WithoutCancel(ctx))
				return nil
			}))
			return nil, idempotency.Permanent(errPaper)
		})(order("1"))

		require.NoError(t, err)
		require.Equal(t, "refused pool", late.fates())
	})

	inBubble(t, "LeavesItsCallbackToTheCaller", func(t *testing.T) {
		b, result := setup(t, subscriber), make(chan error)
		b.store.commit = func(context.Context) error { <-time.After(time.Minute); return nil }

		require.NoError(t, runHandler(t, b, func(ctx context.Context) {
			time.AfterFunc(time.Second, func() {
				result <- idempotency.AfterCommit(context.WithoutCancel(ctx), func(context.Context) error { return nil })
			})
		}))

		require.ErrorIs(t, <-result, idempotency.ErrNoTx)
	})
}
