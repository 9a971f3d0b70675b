package idempotency_test

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
)

// slowWork outlasts both the Timeout and the grace period of these tests. It stays below the
// minute after which a handler is logged as stuck.
const slowWork = 50 * time.Second

type traceKey struct{}

// Each of these ways of working finds out that the context has ended, and gives up without an error.
var noticing = map[string]func(ctx context.Context){
	"WaitsForDone": func(ctx context.Context) { <-ctx.Done() },
	"PollsErr": func(ctx context.Context) {
		for ctx.Err() == nil {
			<-time.After(step)
		}
	},
	"PollsAnEarlierDone": func(ctx context.Context) {
		done := ctx.Done()
		<-time.After(slowWork)
		select {
		case <-done:
		default:
		}
	},
	"AsksForTheCause":   func(ctx context.Context) { <-time.After(slowWork); _ = context.Cause(ctx) },
	"DerivesAContext":   func(ctx context.Context) { _ = lookUp(ctx, slowWork) },
	"DerivesFromAValue": func(ctx context.Context) { _ = lookUp(context.WithValue(ctx, traceKey{}, 1), slowWork) },
	"DerivesTooLate":    func(ctx context.Context) { <-time.After(slowWork); _ = lookUp(ctx, step) },
	"UsesAfterFunc": func(ctx context.Context) {
		aborted := make(chan struct{})
		context.AfterFunc(ctx, func() { close(aborted) })
		<-aborted
	},
}

// None of these finds out, so their work is complete.
var unaware = map[string]func(ctx context.Context){
	"IgnoresItsContext": func(context.Context) { <-time.After(slowWork) },
	"WorksWithoutCancel": func(ctx context.Context) {
		_ = lookUp(context.WithoutCancel(ctx), slowWork)
	},
	"HasFinishedWithDone": func(ctx context.Context) {
		select {
		case <-ctx.Done():
		case <-time.After(step):
		}
		<-time.After(slowWork)
	},
	"HasFinishedWithADerivedContext": func(ctx context.Context) {
		_ = lookUp(ctx, step)
		_ = lookUp(context.WithValue(ctx, traceKey{}, 1), step)
		<-time.After(slowWork)
		_ = ctx.Value(traceKey{})
	},
}

// interrupt delivers one event to a handler that writes and then works, and ends its context with a
// Timeout or a shutdown.
func interrupt(t *testing.T, byTimeout bool, work func(ctx context.Context)) (b *bundle, runs *int, dead *topic) {
	t.Helper()
	b, runs = setup(t), new(int)
	r := newRouter(t)
	dead, poison := poisonQueue(t)
	if byTimeout {
		r.AddMiddleware(middleware.Timeout(time.Second))
	}
	r.AddMiddleware(poison)
	b.Install(r.Router)
	r.addConsumer("idle", "idle", createLabel)
	h := r.AddHandler("shipping", "orders", r.channel, "", nil, writeThen(func(msg *message.Message) ([]*message.Message, error) {
		*runs++
		work(msg.Context())
		return nil, nil
	}))
	r.start(t)

	r.publish(t, "orders", order("1"))
	if !byTimeout {
		h.Stop()
	}
	wait(time.Hour)
	return b, runs, dead
}

func TestInterruptedHandler(t *testing.T) {
	t.Parallel()

	for name, work := range noticing {
		inBubble(t, name+"/Shutdown", func(t *testing.T) {
			b, _, dead := interrupt(t, false, work)

			require.Empty(t, b.store.Effects())
			require.Equal(t, []idempotency.Outcome{idempotency.Returned}, b.outcomes())
			require.ErrorIs(t, b.observed()[0].Err, context.Canceled)
			require.ErrorContains(t, b.observed()[0].Err, "a shutdown")
			require.Empty(t, dead.uuids())
		})

		// The Timeout would expire in every attempt, and none of this work is ours.
		inBubble(t, name+"/Timeout", func(t *testing.T) {
			b, runs, dead := interrupt(t, true, work)

			require.Len(t, b.store.Effects(), 1)
			require.Equal(t, 1, *runs)
			require.Empty(t, dead.uuids())
		})
	}

	for name, work := range unaware {
		for cause, byTimeout := range map[string]bool{"/Shutdown": false, "/Timeout": true} {
			inBubble(t, name+cause, func(t *testing.T) {
				b, runs, _ := interrupt(t, byTimeout, work)

				require.Len(t, b.store.Effects(), 1)
				require.Equal(t, 1, *runs)
				require.Empty(t, b.logs.All())
			})
		}
	}

	inBubble(t, "NotByATimeoutInsideTheTransaction", func(t *testing.T) {
		b := setup(t, subscriber)

		_, err := b.Middleware.Middleware(middleware.Timeout(time.Second)(skipsOnError(slowWork)))(order("1"))

		require.NoError(t, err)
		require.Equal(t, []idempotency.Outcome{idempotency.Processed}, b.outcomes())
	})

	inBubble(t, "NotByItsOwnShorterTimeout", func(t *testing.T) {
		b, runs, _ := interrupt(t, true, func(ctx context.Context) {
			optional, cancel := context.WithTimeout(ctx, step)
			defer cancel()
			<-optional.Done()
		})

		require.Len(t, b.store.Effects(), 1)
		require.Equal(t, 1, *runs)
	})

	inBubble(t, "NotByANestedHandlerThatHasFinished", func(t *testing.T) {
		inner := setup(t)

		b, _, _ := interrupt(t, false, func(ctx context.Context) {
			//nolint:contextcheck // The message carries it.
			_, _ = inner.Middleware.Middleware(skipsOnError(time.Second))(message.NewMessageWithContext(ctx, "inner", nil))
			<-time.After(slowWork)
		})

		require.Len(t, inner.store.Effects(), 1)
		require.Len(t, b.store.Effects(), 1)
	})
}

func TestHandlerContextKeepsItsContract(t *testing.T) {
	t.Parallel()

	inBubble(t, "WakesEveryWaiterAndGivesTheCause", func(t *testing.T) {
		b := setup(t, subscriber)
		msg, recall := recallable(t, "1")

		_, _ = b.Middleware.Middleware(func(msg *message.Message) ([]*message.Message, error) {
			ctx, woken := msg.Context(), make(chan error, 3)
			for range cap(woken) {
				go func() { <-ctx.Done(); woken <- context.Cause(ctx) }()
			}
			synctest.Wait()

			recall(errPaper)
			for range cap(woken) {
				require.ErrorIs(t, <-woken, errPaper)
			}
			return nil, ctx.Err()
		})(msg)

		require.Equal(t, []idempotency.Outcome{idempotency.Returned}, b.outcomes())
	})

	// Otherwise, each event would leave something attached to the context of a consumer's own loop.
	inBubble(t, "EndsWithTheAttempt", func(t *testing.T) {
		msg, _ := recallable(t, "1")
		var done <-chan struct{}

		_, err := setup(t, subscriber).Middleware.Middleware(func(msg *message.Message) ([]*message.Message, error) {
			done = msg.Context().Done()
			return nil, nil
		})(msg)

		require.NoError(t, err)
		<-done
		require.NoError(t, msg.Context().Err())
	})
}
