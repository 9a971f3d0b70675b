package idempotency_test

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/fault"
	"github.com/watermill-idempotency/idempotency/internal/limits"
)

// errNotWithdrawn says that the handler has committed its claim, and the store can't delete it yet.
var errNotWithdrawn = errors.Join(idempotency.ErrTxEnded, fault.ErrUnsettled)

// TestDoubt covers the middleware's decisions. Package pgstoretest shows that real stores report
// these errors.
func TestDoubt(t *testing.T) {
	t.Parallel()
	const doubtLine = "may have committed part of its work"
	failing := handlerOf(func() error { return errPaper })

	inBubble(t, "CountsTheHandlersFailures", func(t *testing.T) {
		b, runs := setup(t, subscriber, idempotency.WithRetries(2)), 0

		_, err := b.Middleware.Middleware(handlerOf(func() error {
			runs++
			b.store.rolledBack = failsFor(10*time.Second, fault.ErrUnsettled)
			return errPaper
		}))(order("1"))

		require.ErrorIs(t, err, errPaper)
		require.Equal(t, 3, runs)
		require.Empty(t, b.logs.With(doubtLine))
	})

	for charges, finding := range []error{idempotency.ErrTxEnded, nil} {
		inBubble(t, fmt.Sprint("PostponesACall/", charges), func(t *testing.T) {
			s, outage := openShop(t, idempotency.WithRetries(0)), failsFor(time.Minute, fault.ErrUnsettled)
			s.store.rolledBack = func() error { return cmp.Or(outage(), finding) }

			require.ErrorIs(t, s.deliver("1", "P-1"), finding)

			require.Len(t, s.charges, charges)
			require.Len(t, s.store.Effects(), charges)
		})
	}

	inBubble(t, "HoldsOnlyItsEventUntilThatIsDeadLettered", func(t *testing.T) {
		b := setup(t, subscriber)
		b.store.rolledBack = func() error { return errNotWithdrawn }
		deliver := func(msg *message.Message, handler message.HandlerFunc) error {
			_, err := b.Middleware.Middleware(handler)(msg)
			return err
		}
		require.ErrorIs(t, deliver(order("1"), failing), fault.ErrHalfDone)
		require.NoError(t, deliver(order("2"), createLabel))

		redelivery := order("1")
		require.ErrorIs(t, deliver(redelivery, createLabel), fault.ErrHalfDone)
		require.Len(t, b.store.Effects(), 1)

		redelivery.Ack()
		require.NoError(t, deliver(order("1"), createLabel))
		require.Len(t, b.store.Effects(), 2)
	})

	const never, hold = 24 * time.Hour, limits.DefaultMaxHold
	for name, test := range map[string]struct {
		isInstalled                      bool
		recall, recovery, shutdown, want time.Duration
	}{
		"AtTheHoldLimit":           {true, never, never, never, hold},
		"AtARecallWithoutInstall":  {false, time.Minute, never, never, time.Minute},
		"AfterARecall/OnceSettled": {true, time.Minute, 2 * time.Minute, never, 2 * time.Minute},
		"AfterARecall/AtAShutdown": {true, time.Minute, never, 2 * time.Minute, 2 * time.Minute},
		"AfterARecall/AtALimit":    {true, time.Minute, never, never, time.Minute + hold},
	} {
		inBubble(t, "FailsAHalfDoneEvent/"+name, func(t *testing.T) {
			b, r, in := setup(t), newRouter(t), make(eagerSubscriber)
			outage, rollbacks := failsFor(test.recovery, errNotWithdrawn), 0
			b.store.rolledBack = func() error { rollbacks++; return cmp.Or(outage(), idempotency.ErrTxEnded) }
			ended := make(chan error, 1)
			r.AddMiddleware(func(next message.HandlerFunc) message.HandlerFunc {
				return func(msg *message.Message) ([]*message.Message, error) {
					_, err := next(msg)
					ended <- err
					return nil, err
				}
			})
			if test.isInstalled {
				b.Install(r.Router)
			} else {
				r.AddMiddleware(b.Middleware.Middleware)
			}
			r.AddConsumerHandler("shipping", "orders", in, func(*message.Message) error { return errPaper })
			r.start(t)

			ctx, recall := context.WithCancel(t.Context())
			time.AfterFunc(test.recall, recall)
			time.AfterFunc(test.shutdown, func() { _ = r.Close() })
			start := time.Now()
			in <- message.NewMessageWithContext(ctx, "1", nil)
			wait(time.Second)
			require.Len(t, b.logs.With(doubtLine), 1, "a crash during the wait must not hide the commit")

			err := <-ended
			took := time.Since(start)
			wait(time.Minute)

			require.ErrorIs(t, err, fault.ErrHalfDone)
			require.InDelta(t, test.want.Seconds(), took.Seconds(), 10)
			require.Less(t, rollbacks, int(2*took.Seconds()))
		})
	}
}
