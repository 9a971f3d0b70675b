// Package nats runs services on NATS JetStream and PostgreSQL.
//
// Run it without the race detector. watermill-nats has a data race when an event arrives while it closes, which can happen at the
// end of any test.
package nats_test

import (
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	watermillnats "github.com/ThreeDotsLabs/watermill-nats/v2/pkg/nats"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/nats-io/nats.go"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/shoptest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/leaktest"
)

func TestMain(m *testing.M) { leaktest.Main(m, leaktest.IgnoreRefusedRouters) }

func TestBrokers(t *testing.T) {
	t.Parallel()
	shoptest.Run(t, jetStream)
}

// No middleware can make up for these faults of the adapter. The other tests configure it with care.
func TestNATSLosesEvents(t *testing.T) {
	t.Parallel()
	subscribe := func(t *testing.T, s *shoptest.Shop, options ...nats.SubOpt) message.Subscriber {
		t.Helper()
		subscriber, err := watermillnats.NewSubscriber(watermillnats.SubscriberConfig{
			URL: s.Address, QueueGroupPrefix: s.Orders,
			JetStream: watermillnats.JetStreamConfig{DurablePrefix: s.Orders, SubscribeOptions: options},
		}, watermill.NopLogger{})
		require.NoError(t, err)
		return subscriber
	}

	t.Run("WithoutManualAck", func(t *testing.T) {
		t.Parallel()
		s := shoptest.Setup(t, jetStream)

		receiveAndStop(t, s, subscribe(t, s))

		await.Value(t, 0, func() int { return s.Unacked(t, s.Orders) })
	})

	t.Run("WithManualAck", func(t *testing.T) {
		t.Parallel()
		s := shoptest.Setup(t, jetStream)

		receiveAndStop(t, s, subscribe(t, s, nats.ManualAck()))

		require.Equal(t, 1, s.Unacked(t, s.Orders))
	})

	// The first instance that stops deletes the consumer of all. The others get nothing more.
	t.Run("WithoutAddConsumer", func(t *testing.T) {
		t.Parallel()
		s := shoptest.Setup(t, jetStream)
		js := s.Broker.(*natsBroker).js
		require.NoError(t, js.DeleteConsumer(s.Orders, s.Orders))
		first, second := subscribe(t, s, nats.ManualAck()), subscribe(t, s, nats.ManualAck())
		for _, subscriber := range []message.Subscriber{first, second} {
			_, err := subscriber.Subscribe(t.Context(), s.Orders)
			require.NoError(t, err)
		}

		require.NoError(t, first.Close())

		_, err := js.ConsumerInfo(s.Orders, s.Orders)
		require.ErrorIs(t, err, nats.ErrConsumerNotFound)
		require.NoError(t, second.Close())
	})
}

// receiveAndStop stops a consumer that has an event in progress.
func receiveAndStop(t *testing.T, s *shoptest.Shop, subscriber message.Subscriber) {
	t.Helper()
	messages, err := subscriber.Subscribe(t.Context(), s.Orders)
	require.NoError(t, err)
	s.Order(t, "1")
	await.Receive(t, messages)
	require.NoError(t, subscriber.Close()) // before the ack
}
