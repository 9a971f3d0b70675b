package idempotency_test

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
)

func TestEventsOneByOne(t *testing.T) {
	t.Parallel()
	const oneByOne = "the batch handler gets its events one by one; "

	for name, c := range map[string]struct {
		store  func(b *batching) idempotency.Store
		reason string
	}{
		"Wrapper":  {func(b *batching) idempotency.Store { return struct{ idempotency.Store }{b.mem} }, "doesn't implement ClaimBatch directly"},
		"Embedder": {func(b *batching) idempotency.Store { return &faultyStore{MemStore: b.mem} }, "doesn't implement ClaimBatch directly"},
		"Refusal": {func(b *batching) idempotency.Store {
			b.store.claimBatch = func(context.Context, []idempotency.Claim) (idempotency.Tx, []*idempotency.Record, error) {
				return nil, nil, fmt.Errorf("%w: shards", errors.ErrUnsupported)
			}
			return b.store
		}, "shards"},
	} {
		inBubble(t, "BecauseOfTheStore/"+name, func(t *testing.T) {
			b := newBatching(t)
			b.middleware(t, c.store(b)).Install(b.Router)
			b.add("count")
			b.start(t)

			b.together(orders("a", "b")...)
			b.send(orders("c", "d")...)

			require.ElementsMatch(t, []string{"lone", "a", "b", "c", "d"}, b.called(), "later events do not even gather")
			require.Len(t, b.ownLogs(), 1)
			require.Len(t, b.logs.With(oneByOne, c.reason), 1)
			wait(step)
		})
	}

	for name, c := range map[string]struct {
		hasSlots bool
		pause    time.Duration
		reason   string
	}{
		"Subscriber":   {false, step, "the subscriber isn't delivering enough messages at once"},
		"OneKey":       {true, step, "use AddOrderedBatchHandler"},
		"NotAtLowRate": {true, 10 * step, ""},
	} {
		inBubble(t, "BecauseTheyNeverMeet/"+name, func(t *testing.T) {
			b, s := setupBatching(t), &slots{lent: make(map[string]bool)}

			for i := range 350 {
				msg := order(fmt.Sprint(i))
				if c.hasSlots {
					s.give(msg)
				}
				b.send(msg)
				wait(c.pause)
			}

			require.Len(t, b.ownLogs(), min(1, len(c.reason)))
			require.Equal(t, b.ownLogs(), b.logs.With(oneByOne, c.reason))
		})
	}

	// If events arrive by chance, a few wait for another although the handler often rests.
	for name, c := range map[string]struct {
		rest  time.Duration
		lines int
	}{"TwoPartitions": {0, 1}, "Chance": {2 * step, 0}} {
		inBubble(t, "BecauseOnlyTwoMeet/"+name, func(t *testing.T) {
			b := setupBatching(t)

			for i := range 150 {
				b.send(orders(fmt.Sprint("a", i), fmt.Sprint("b", i))...)
				wait(2*step + c.rest)
			}

			require.Len(t, b.called(), 300)
			require.Len(t, b.logs.With(oneByOne), c.lines)
		})
	}

	inBubble(t, "AreNotLoggedIfSomeFormBatches", func(t *testing.T) {
		b := setupBatching(t)

		for i := range 350 {
			b.send(order(fmt.Sprint(i)))
			if i%50 == 0 {
				b.send(orders(fmt.Sprint("a", i), fmt.Sprint("b", i))...)
				wait(step)
			}
			wait(step)
		}

		require.Empty(t, b.ownLogs())
	})

	inBubble(t, "WithoutMiddlewareAreLoggedAsUnprotected", func(t *testing.T) {
		b, logs, handler := newBatching(t), logtest.Default(), fmt.Sprintf("unprotected-%p", t)
		b.add(handler)
		b.start(t)

		b.together(order("a"))

		require.Len(t, logs.With("may process an event twice", handler), 1)
	})

	inBubble(t, "WithoutMiddlewareAreLoggedByTheRouterIfItHasALogger", func(t *testing.T) {
		b := newBatching(t)
		b.Router = message.NewDefaultRouter(b.logs.Logger())
		b.add("count")
		b.start(t)

		b.together(order("a"))

		require.Len(t, b.logs.With("level=ERROR", "may process an event twice", "handler=count"), 1)
	})

	inBubble(t, "WithoutInstall", func(t *testing.T) {
		b := newBatching(t)
		b.add("count")
		b.AddMiddleware(b.middleware(t, b.store).Middleware)
		b.start(t)

		b.together(orders("a", "b")...)

		require.Equal(t, []string{"lone", "a", "b"}, b.called())
		require.Len(t, b.mem.Effects(), 3)
		require.Len(t, b.logs.With(oneByOne), 1)
	})

	inBubble(t, "NotWithBothInstallAndMiddleware", func(t *testing.T) {
		b := newBatching(t)
		idem := b.middleware(t, b.store)
		b.add("count")
		b.AddMiddleware(idem.Middleware)
		idem.Install(b.Router)
		b.start(t)

		b.together(orders("a", "b")...)

		require.Equal(t, []string{"lone", "a b"}, b.called())
	})

	inBubble(t, "IfAnInMemoryBrokerPassesOnTheContextOfABatch", func(t *testing.T) {
		b, labels := newBatching(t), make(eagerSubscriber)
		b.middleware(t, b.store).Install(b.Router)
		b.add("count")
		b.AddConsumerHandler("label", "labels", labels, func(msg *message.Message) error { _, err := taking(step)(msg); return err })
		var contexts []context.Context
		b.then = func(msgs []*message.Message) error {
			for _, msg := range msgs {
				contexts = append(contexts, context.WithoutCancel(msg.Context()))
			}
			return nil
		}
		b.start(t)
		b.together(orders("a", "b")...)

		for i, ctx := range contexts {
			labels <- message.NewMessageWithContext(ctx, fmt.Sprint("label ", i), nil)
		}
		wait(time.Minute)

		require.Equal(t, []string{"lone", "a b"}, b.called())
		require.Equal(t, []string{"processed in 0"}, b.attempts("label 2"))
	})
}
