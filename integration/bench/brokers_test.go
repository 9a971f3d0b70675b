package bench

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/amqpmessage"
	"github.com/watermill-idempotency/idempotency/integration/internal/brokers"
)

// What does the middleware add to a service with a broker?
func BenchmarkEndToEnd(b *testing.B) {
	for name, broker := range brokers.All {
		b.Run("broker="+name, func(b *testing.B) {
			const events = 100 * brokers.AtOnce
			one, two := setup(b, brokers.AtOnce, 0), setup(b, brokers.AtOnce, 0)
			compare(b, events,
				serve(b, "middleware", broker, events, protected(b, one.store), one.joined),
				serve(b, "plain", broker, events, unprotected, two.plain))
		})
	}
}

func protected(b *testing.B, store idempotency.Store) func(r *message.Router, handlers ...string) {
	b.Helper()
	idem, err := idempotency.New(store, idempotency.WithSubscriberID(b.Name()), idempotency.WithLogger(watermill.NopLogger{}))
	require.NoError(b, err)
	return idem.Install
}

func unprotected(*message.Router, ...string) {}

// serve returns a contender that runs a service with an ordinary handler.
func serve(b *testing.B, name string, broker brokers.Broker, events int, install func(r *message.Router, handlers ...string), handler func(ctx context.Context, eventID string) error) contender {
	b.Helper()
	return serveWith(b, name, broker, events, func(router *message.Router, topic string, subscriber message.Subscriber) {
		install(router)
		router.AddConsumerHandler("create-label", topic, subscriber, func(msg *message.Message) error { return handler(msg.Context(), msg.UUID) })
	})
}

// fill makes a topic with the messages of all turns.
func fill(b *testing.B, broker brokers.Broker, events int) (topic string, subscriber message.Subscriber) {
	b.Helper()
	topic = "bench_" + watermill.NewShortUUID()
	subscriber, err := broker.Subscriber(topic, 1)
	require.NoError(b, err)
	// Kafka's topic exists by now, but RabbitMQ's publisher needs a declared queue.
	if s, ok := subscriber.(*amqpmessage.Subscriber); ok {
		require.NoError(b, s.SubscribeInitialize(topic))
	}
	publisher, err := broker.Publisher()
	require.NoError(b, err)
	var publishing errgroup.Group
	publishing.SetLimit(mostAtOnce)
	for i := range events * (*turns + 1) {
		publishing.Go(func() error { return publisher.Publish(topic, message.NewMessage(fmt.Sprint(i), payload)) })
	}
	require.NoError(b, publishing.Wait())
	require.NoError(b, publisher.Close())
	return topic, subscriber
}

// serveWith returns a contender that runs the handler that add adds. Its messages wait at the broker until it takes a turn.
func serveWith(b *testing.B, name string, broker brokers.Broker, events int, add func(router *message.Router, topic string, subscriber message.Subscriber)) contender {
	b.Helper()
	topic, subscriber := fill(b, broker, events)
	router, err := message.NewRouter(message.RouterConfig{}, watermill.NopLogger{})
	require.NoError(b, err)
	turns := make(chan *sync.WaitGroup) // one for each message that may pass
	router.AddMiddleware(func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			if turn, ok := <-turns; ok {
				defer turn.Done()
			}
			produced, err := next(msg)
			if err != nil {
				b.Error(err)
			}
			return produced, err
		}
	})
	add(router, topic, subscriber)

	stopped := make(chan error, 1)
	go func() { stopped <- router.Run(context.WithoutCancel(b.Context())) }()
	<-router.Running()
	b.Cleanup(func() {
		close(turns) // a message may have come twice
		require.NoError(b, router.Close())
		require.NoError(b, <-stopped)
	})
	return contender{name, func(events int) time.Duration {
		began := time.Now()
		var turn sync.WaitGroup
		turn.Add(events)
		for range events {
			turns <- &turn
		}
		turn.Wait()
		return time.Since(began)
	}}
}
