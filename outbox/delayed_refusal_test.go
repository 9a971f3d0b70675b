package outbox_test

import (
	"context"
	"errors"
	"maps"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/outbox"
)

func TestDelayIsRefusedWithoutTheOption(t *testing.T) {
	t.Parallel()
	const fix = "if your own publisher, broker or consumer"
	s, broker := setup(t), newBroker()
	known := ignoringDelays(t, broker)
	outboxes := []message.Publisher{s.Outbox, s.openPublisher(t, broker), opaque{s.openPublisher(t, known)}}

	for _, publisher := range outboxes {
		require.ErrorContains(t, s.handle(t, func(ctx context.Context) error {
			_ = publisher.Publish("labels", label(ctx, ""), reminder(ctx, time.Hour))
			return nil
		}), fix)
	}

	for _, publisher := range []message.Publisher{gochannel.NewGoChannel(gochannel.Config{}, nil), outboxes[1], outboxes[2]} {
		require.ErrorContains(t, s.route(t, publisher, func(msg *message.Message) ([]*message.Message, error) {
			return []*message.Message{label(msg.Context(), ""), reminder(msg.Context(), time.Hour)}, nil
		}, nil), fix)
	}

	require.ErrorContains(t, outboxes[1].Publish("labels", label(t.Context(), ""), reminder(t.Context(), time.Hour)), fix)
	require.Empty(t, broker.messages)
	require.Zero(t, s.waiting(t))
	require.Zero(t, s.count(t, "idempotency_claim"))
}

// delayedEvent has a delay that isn't over, such as DelayOnError leaves.
func delayedEvent(t *testing.T) *message.Message {
	t.Helper()
	event := label(t.Context(), "")
	delay.Message(event, delay.For(time.Hour))
	return event
}

func copyMetadata(ctx context.Context, event *message.Message) *message.Message {
	copied := label(ctx, "")
	maps.Copy(copied.Metadata, event.Metadata)
	return copied
}

func TestDelaysThatPassWithoutTheOption(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s, broker := setup(t), newBroker()
		publisher := s.openPublisher(t, ignoringDelays(t, broker))
		relay := func(msg *message.Message) ([]*message.Message, error) {
			returned := []*message.Message{copyMetadata(msg.Context(), msg), copyMetadata(context.Background(), msg)}
			return returned, publisher.Publish("labels", copyMetadata(msg.Context(), msg))
		}

		require.NoError(t, publisher.Publish("labels", reminder(t.Context(), 0), reminder(t.Context(), -time.Hour)))
		broker.receive(t, 2)

		require.NoError(t, s.routeEvent(t, delayedEvent(t), publisher, relay, nil))
		broker.receive(t, 2)
		require.Equal(t, 1, s.waiting(t))

		fail := func(*message.Message) ([]*message.Message, error) { return nil, errors.New("out of stock") }
		require.NoError(t, s.route(t, publisher, fail, func(msg *message.Message) error {
			msg.Metadata.Set("handler_poisoned", "remind")
			delay.Message(msg, delay.For(time.Hour))
			return publisher.Publish("dead", msg)
		}))
		require.Equal(t, "dead", broker.receive(t, 1)[0].topic)

		// A handler's own delay doesn't pass just because its event was once a dead letter.
		require.Error(t, s.handle(t, func(ctx context.Context) error {
			again := reminder(ctx, time.Hour)
			again.Metadata.Set("handler_poisoned", "remind")
			return publisher.Publish("labels", again)
		}))
	})
}

func TestInheritedDelayPassesAfterACrash(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s, broker, event := setup(t), newBroker(), delayedEvent(t)
		publisher := s.openPublisher(t, broker)
		relay := func(msg *message.Message) ([]*message.Message, error) {
			return []*message.Message{copyMetadata(msg.Context(), msg)}, nil
		}

		s.crashAfterCommit(t, event.Copy(), publisher, relay)
		require.NoError(t, s.routeEvent(t, event, publisher, relay, nil))

		require.Len(t, broker.messages, 1)
	})
}

func TestLeftOutHandlerMayPassOnItsEventsDelay(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s, broker, event, router := setup(t), newBroker(), delayedEvent(t), message.NewDefaultRouter(nil)
		idem, err := idempotency.New(s.store, idempotency.WithSubscriberPrefix(""), idempotency.WithLogger(watermill.NopLogger{}),
			idempotency.WithHandlers(func(string) bool { return false }))
		require.NoError(t, err)
		idem.Install(router)
		router.AddMiddleware(func(next message.HandlerFunc) message.HandlerFunc {
			return func(msg *message.Message) ([]*message.Message, error) {
				delay.Message(msg, delay.For(2*time.Hour)) // DelayOnError does this before a retry.
				return next(msg)
			}
		})
		orders, publisher := make(subscription, 1), s.openPublisher(t, broker)
		defer close(orders)
		router.AddHandler("relay", "orders", orders, "copies", publisher, func(msg *message.Message) ([]*message.Message, error) {
			return []*message.Message{copyMetadata(t.Context(), msg)}, publisher.Publish("copies", copyMetadata(msg.Context(), msg))
		})
		run(t, router)

		orders <- event

		await.Receive(t, event.Acked())
		require.Len(t, broker.messages, 2)
	})
}

func TestDelayIsLeftToABrokerThatDelays(t *testing.T) {
	t.Parallel()
	s, broker := setup(t), newBroker()
	publisher := s.openPublisher(t, ignoringDelays(t, broker), outbox.WithBrokerDelays())

	require.NoError(t, s.route(t, publisher, func(msg *message.Message) ([]*message.Message, error) {
		return []*message.Message{reminder(msg.Context(), time.Hour)}, publisher.Publish("labels", reminder(msg.Context(), time.Hour))
	}, nil))

	require.Len(t, broker.messages, 1)
	require.Equal(t, 1, s.waiting(t))
}

func TestReturnedDelayIsLeftToTheUsersOwnPublisher(t *testing.T) {
	t.Parallel()
	s, broker := setup(t), newBroker()

	require.NoError(t, s.route(t, ignoringDelays(t, broker), func(msg *message.Message) ([]*message.Message, error) {
		return []*message.Message{reminder(msg.Context(), time.Hour)}, nil
	}, nil))

	require.Len(t, broker.messages, 1)
}
