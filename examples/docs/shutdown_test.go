//go:build docs

package docs

import (
	"context"
	"errors"
	"os"
	"strings"
	"syscall"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/examples/internal/brokertest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
	"github.com/watermill-idempotency/idempotency/kafkamessage"
	"github.com/watermill-idempotency/idempotency/postgres"
)

// bus is a service's own type for both directions, so closing the subscriber closes the publisher too.
type bus struct {
	message.Publisher
	message.Subscriber
}

func (b bus) Close() error { return errors.Join(b.Publisher.Close(), b.Subscriber.Close()) }

// These tests aren't parallel, because they send SIGTERM to their own process.
func TestGracefulShutdownOnKafka(t *testing.T) {
	brokers := strings.Split(servers.Address(t, servers.Kafka), ",")
	topic := "orders-" + watermill.NewShortUUID()
	brokertest.AwaitKafkaTopic(t, topic)
	brokertest.AwaitKafkaTopic(t, topic+".dead")

	testGracefulShutdown(t, topic, func() bus {
		publisher, subscriber, err := kafkamessage.NewPubSub(kafkamessage.Config{Brokers: brokers})
		require.NoError(t, err)
		return bus{publisher, subscriber}
	})
}

func TestGracefulShutdownOnRabbitMQ(t *testing.T) {
	topic := "orders-" + watermill.NewShortUUID()
	t.Cleanup(func() { brokertest.DeleteQueues(t, topic, topic+".dead") })

	testGracefulShutdown(t, topic, func() bus {
		config := amqp.NewDurableQueueConfig(servers.Address(t, servers.RabbitMQ))
		publisher, subscriber, err := connectExisting(config, watermill.NopLogger{})
		require.NoError(t, err)
		for _, queue := range []string{topic, topic + ".dead"} {
			require.NoError(t, subscriber.(message.SubscribeInitializer).SubscribeInitialize(queue))
		}
		return bus{publisher, subscriber}
	})
}

// testGracefulShutdown deploys a service twice. The handler does all its work after the first SIGTERM,
// and sends its messages to a GoChannel that has lost its subscriber by then.
func testGracefulShutdown(t *testing.T, topic string, connect func() bus) {
	t.Helper()
	pool := newPool(t, labelTable)
	self, err := os.FindProcess(os.Getpid())
	require.NoError(t, err)
	started := make(chan struct{}, 10)
	swallowed := make(chan error, 10)
	printed := make(chan string, 10)

	deploy := func(isInterrupted bool) (terminate func()) {
		remote, local := connect(), newBlockingBroker()
		ownPool := pgtest.Open(t, pool.Config())
		store, err := postgres.Open(t.Context(), ownPool)
		require.NoError(t, err)
		idem, err := idempotency.New(store, idempotency.WithSubscriberPrefix(topic+"."))
		require.NoError(t, err)

		addHandlers = func(ctx context.Context, router *message.Router, subscriber message.Subscriber, publisher message.Publisher) {
			downstream := watchedSubscriber{local, make(chan struct{})}
			router.AddConsumerHandler("print-label", "labels", downstream, func(msg *message.Message) error {
				printed <- msg.UUID
				return nil
			})
			router.AddHandler("create-label", topic, subscriber, "labels", publisher, func(msg *message.Message) ([]*message.Message, error) {
				if isInterrupted {
					<-router.Running()
					started <- struct{}{}
					<-downstream.stopped
				}
				swallowed <- errors.Join(
					ctx.Err(),
					remote.Publish(topic+".dead", message.NewMessage("direct", nil)),
					publisher.Publish("labels", message.NewMessageWithContext(msg.Context(), "from the outbox", nil)),
				)
				return []*message.Message{message.NewMessage("returned", nil)}, saveLabel(store.DB(), msg)
			})
		}
		if isInterrupted {
			require.NoError(t, remote.Publish(topic, message.NewMessage("1", []byte("O-104"))))
		}

		stopped := make(chan error, 1)
		go func() { stopped <- serveUntilSignal(ownPool, idem, local, remote) }()
		return func() {
			require.NoError(t, self.Signal(syscall.SIGTERM))
			require.NoError(t, await.Receive(t, stopped))
		}
	}

	terminate := deploy(true)
	await.Receive(t, started)
	terminate()
	require.NoError(t, await.Receive(t, swallowed))

	terminate = deploy(false)
	got := []string{await.Receive(t, printed), await.Receive(t, printed)}
	terminate()

	require.ElementsMatch(t, []string{"from the outbox", "returned"}, got)
	require.Equal(t, "1", query(t, pool, countLabels))
}

// watchedSubscriber closes stopped when its only subscription has ended.
type watchedSubscriber struct {
	message.Subscriber
	stopped chan struct{}
}

func (s watchedSubscriber) Subscribe(ctx context.Context, topic string) (<-chan *message.Message, error) {
	context.AfterFunc(ctx, func() { close(s.stopped) })
	return s.Subscriber.Subscribe(ctx, topic)
}
