package idempotency_test

import (
	"context"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/contract"
)

func TestWiringMistakes(t *testing.T) {
	t.Parallel()
	inBubble(t, "UnusedTransaction", func(t *testing.T) {
		handle := setup(t, subscriber).Middleware.Middleware(func(*message.Message) ([]*message.Message, error) { return nil, nil })

		for range 100 {
			_, err := handle(message.NewMessage(watermill.NewUUID(), nil))
			require.NoError(t, err)
		}

		require.Contains(t, idempotency.WiringMistakes(), "no handler has used the event's transaction yet")
	})

	inBubble(t, "SubscriberReportsOneTwice", func(t *testing.T) {
		b, r := setup(t), newRouter(t)
		b.Install(r.Router)
		broker := miswired{gochannel.NewGoChannel(gochannel.Config{}, nil)}
		for _, name := range []string{"label", "bill"} {
			r.AddConsumerHandler(name, "orders", broker, func(*message.Message) error { return nil })
		}

		r.start(t)

		require.Contains(t, idempotency.WiringMistakes(), "the queue is shared")
		require.IsIncreasing(t, idempotency.WiringMistakes())
	})
}

type miswired struct{ message.Subscriber }

func (m miswired) Subscribe(ctx context.Context, topic string) (<-chan *message.Message, error) {
	if note, ok := ctx.Value(contract.MistakeKey{}).(contract.MistakeFunc); ok {
		note("the queue is shared")
	}
	return m.Subscriber.Subscribe(ctx, topic)
}
