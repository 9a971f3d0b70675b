package idempotency_test

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
)

// losing gives the messages a subscriber that has lost them once isLost is set.
func losing(isLost *atomic.Bool, msgs ...*message.Message) []*message.Message {
	for _, msg := range msgs {
		msg.SetContext(context.WithValue(context.Background(), struct{ IdempotencyLost bool }{}, isLost.Load))
	}
	return msgs
}

func TestLostMessages(t *testing.T) {
	t.Parallel()

	inBubble(t, "GoBackWithoutAFailure", func(t *testing.T) {
		b, isLost := setupBatching(t, idempotency.WithRetries(0)), new(atomic.Bool)

		msgs := b.send(losing(isLost, orders("running", "a", "b")...)...)
		isLost.Store(true)
		wait(time.Minute)

		require.Equal(t, "ack nack nack", replies(msgs))
		require.Equal(t, []string{"running"}, b.called())
		require.Empty(t, b.ownLogs())
	})

	// The next owner had the claim, and has made the event a dead letter.
	inBubble(t, "DoNotStartAfterTheWaitForTheirClaim", func(t *testing.T) {
		b, isLost := setupBatching(t), new(atomic.Bool)
		tx, _, err := b.mem.Claim(t.Context(), idempotency.Claim{SubscriberID: "count", EventID: "a"})
		require.NoError(t, err)

		msgs := b.send(losing(isLost, order("a"))...)
		isLost.Store(true)
		require.NoError(t, tx.Rollback(t.Context()))
		wait(time.Minute)

		require.Equal(t, "nack", replies(msgs))
		require.Empty(t, b.called())
	})

	inBubble(t, "StartIfTheyAreAlreadyAcked", func(t *testing.T) {
		b, isLost := setup(t, subscriber), new(atomic.Bool)
		isLost.Store(true)
		msg := losing(isLost, order("1"))[0]
		msg.Ack()

		_, err := b.Middleware.Middleware(createLabel)(msg)

		require.NoError(t, err)
		require.Len(t, b.store.Effects(), 1)
	})

	inBubble(t, "DoNotStopAHandlerThatTheirHandlerCalls", func(t *testing.T) {
		b, isLost := setup(t, subscriber), new(atomic.Bool)
		inner := b.Middleware.Middleware(returning())
		outer := b.Middleware.Middleware(func(msg *message.Message) ([]*message.Message, error) {
			isLost.Store(true)
			return inner(message.NewMessageWithContext(msg.Context(), "inner", nil))
		})

		_, err := outer(losing(isLost, order("outer"))[0])

		require.NoError(t, err)
		require.Len(t, b.store.Effects(), 1)
	})

	// An in-memory broker may pass on the context that outer middleware has, as with a dead letter.
	inBubble(t, "DoNotStopAMessageThatInheritsTheirContext", func(t *testing.T) {
		b, isLost, contexts := newOrdered(t), new(atomic.Bool), make(chan context.Context, 2)
		b.run(t, func(next message.HandlerFunc) message.HandlerFunc {
			return func(msg *message.Message) ([]*message.Message, error) {
				contexts <- msg.Context()
				return next(msg)
			}
		})
		b.send(losing(isLost, order("a"))...)
		isLost.Store(true)

		msgs := b.send(message.NewMessageWithContext(<-contexts, "heir", nil))
		wait(time.Minute)

		require.Equal(t, "ack", replies(msgs))
	})
}
