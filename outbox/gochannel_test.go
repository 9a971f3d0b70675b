package outbox_test

import (
	"context"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/outbox"
)

func newGoChannel(t *testing.T) *gochannel.GoChannel {
	t.Helper()
	channel := gochannel.NewGoChannel(gochannel.Config{}, nil)
	t.Cleanup(func() { require.NoError(t, channel.Close()) })
	return channel
}

// addReader adds a handler that passes on the payloads of the topic "labels".
func addReader(router *message.Router, from message.Subscriber) (payloads chan string, handler *message.Handler) {
	payloads = make(chan string, 10)
	return payloads, router.AddConsumerHandler("read-labels", "labels", from, func(msg *message.Message) error {
		payloads <- string(msg.Payload)
		return nil
	})
}

func TestBacklogWaitsForALateHandler(t *testing.T) {
	t.Parallel()
	inBothOrders(t, func(t *testing.T, order outbox.Option) {
		s, channel := setup(t), newGoChannel(t)
		s.publish(t, "1", "2")
		idem := s.middleware(t, prefix("shipping."))
		router := idleRouter(t, idem, "ship")
		s.mustOpen(t, idem, channel, order)
		run(t, router)

		pass(5 * time.Second)
		require.Equal(t, 2, s.waiting(t))
		labels, _ := addReader(router, channel)
		require.NoError(t, router.RunHandlers(t.Context()))

		require.ElementsMatch(t, []string{"1", "2"}, []string{await.Receive(t, labels), await.Receive(t, labels)})
	})
}

func TestBacklogWaitsForALaterRouter(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s, channel := setup(t), newGoChannel(t)
		s.publish(t, "1")
		idem := s.middleware(t, prefix("shipping."))
		first, second := idleRouter(t, idem, "ship"), idleRouter(t, idem)
		labels, _ := addReader(second, channel)
		s.mustOpen(t, idem, channel)

		run(t, first)
		pass(2 * outbox.LogAfter)
		require.Equal(t, 1, s.waiting(t))
		run(t, second)

		require.Equal(t, "1", await.Receive(t, labels))
	})
}

func TestUnreadTopicDoesNotBlockAGoChannel(t *testing.T) {
	t.Parallel()
	for _, hasRouter := range []bool{true, false} {
		pgtest.Simulate(t, func(t *testing.T) {
			s, channel := setup(t), newGoChannel(t)
			idem := s.middleware(t, prefix("shipping."))
			publisher := s.mustOpen(t, idem, channel)
			limit := outbox.LogAfter
			if hasRouter {
				run(t, idleRouter(t, idem, "ship"))
				pass(0)
				limit = 2 * time.Second
			}
			labels, err := channel.Subscribe(t.Context(), "labels")
			require.NoError(t, err)

			require.NoError(t, s.request(t, publisher, "labels", "1"))
			pass(2 * outbox.PollInterval)
			require.Zero(t, s.waiting(t), "a topic that the test reads doesn't wait")
			await.Receive(t, labels).Ack()

			require.NoError(t, s.request(t, publisher, "unread", "2"))
			require.NoError(t, s.request(t, publisher, "labels", "3"))
			pass(limit)
			require.Zero(t, s.waiting(t))
			require.Equal(t, "3", string(await.Receive(t, labels).Payload))
		})
	}
}

func TestMessagesWaitForAStoppedHandler(t *testing.T) {
	t.Parallel()
	withBothConstructors(t, func(t *testing.T, s *service, usesOpen bool) {
		idem, channel := s.middleware(t, prefix("shipping.")), newGoChannel(t)
		router := idleRouter(t, idem, "ship")
		_, handler := addReader(router, keptOpen{channel})
		if usesOpen {
			s.mustOpen(t, idem, channel)
		} else {
			s.openPublisher(t, channel, quiet).Start(t.Context(), router)
		}
		run(t, router)

		handler.Stop()
		await.Receive(t, handler.Stopped())
		require.NoError(t, s.request(t, s.Outbox, "labels", "1"))
		pass(2 * outbox.LogAfter)

		// Whoever calls Start decides when forwarding is safe.
		require.Equal(t, usesOpen, s.waiting(t) == 1)
	})
}

func TestStoppedHandlerDoesNotBlockAnotherSubscriber(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s, channel := setup(t), newGoChannel(t)
		idem := s.middleware(t, prefix("shipping."))
		router := idleRouter(t, idem, "ship")
		s.mustOpen(t, idem, channel)

		// This handler's channel closes before the router cancels its context.
		closing := gochannel.NewGoChannel(gochannel.Config{}, nil)
		_, handler := addReader(router, closing)
		labels, err := channel.Subscribe(t.Context(), "labels")
		require.NoError(t, err)
		run(t, router)

		require.NoError(t, closing.Close())
		await.Receive(t, handler.Stopped())
		pass(0)
		require.NoError(t, s.request(t, s.Outbox, "labels", "1"))
		await.Receive(t, labels).Ack()
		pass(3 * time.Second)

		require.Zero(t, s.waiting(t))
	})
}

type keptOpen struct{ message.Subscriber }

func (keptOpen) Close() error { return nil }

// stoppingChannel is a GoChannel whose handlers stop just before it gets a message.
type stoppingChannel struct {
	*gochannel.GoChannel

	stop func()
}

func (c stoppingChannel) Publish(topic string, messages ...*message.Message) error {
	c.stop()
	return c.GoChannel.Publish(topic, messages...)
}

func TestMessageInFlightAtShutdownStays(t *testing.T) {
	t.Parallel()
	withBothConstructors(t, func(t *testing.T, s *service, usesOpen bool) {
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		idem, channel := s.middleware(t, prefix("shipping.")), newGoChannel(t)
		router := idleRouter(t, idem)
		_, handler := addReader(router, keptOpen{channel})
		broker := stoppingChannel{GoChannel: channel, stop: func() {
			cancel()
			<-handler.Stopped()
		}}
		s.publish(t, "1")

		var publisher *outbox.Publisher
		if usesOpen {
			publisher = s.mustOpen(t, idem, broker)
		} else {
			publisher = s.openPublisher(t, broker, quiet)
			publisher.Start(ctx, router)
		}
		require.NoError(t, router.Run(ctx))
		require.NoError(t, publisher.Shutdown())

		require.Equal(t, 1, s.waiting(t))
	})
}
