//go:build docs

package docs

import (
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp091 "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/amqpmessage"
	"github.com/watermill-idempotency/idempotency/examples/internal/brokertest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
)

func TestExistingQuorumQueueSurvivesACrash(t *testing.T) {
	t.Parallel()
	topic := "orders-" + watermill.NewShortUUID()
	t.Cleanup(func() { brokertest.DeleteQueues(t, topic) })
	s := brokertest.NewService(t, 2)
	config := amqp.NewDurableQueueConfig(servers.Address(t, servers.RabbitMQ))
	config.Queue.Arguments = amqp091.Table{"x-queue-type": "quorum", "x-dead-letter-exchange": "", "x-dead-letter-routing-key": topic + ".dead"}
	publisher, subscriber, err := connectExisting(config, s.Logger)
	require.NoError(t, err)
	require.NoError(t, subscriber.(message.SubscribeInitializer).SubscribeInitialize(topic))
	require.NoError(t, publisher.Publish(topic, message.NewMessage("1", []byte("O-1"))))
	crash(t, topic)

	s.Handle("label", topic, subscriber)
	s.Start(publisher, topic+".dead")

	require.Equal(t, []string{"O-1"}, s.Await("label", 1))
}

func TestRabbitMQHandlersHaveTheirOwnEventsAndDeadLetters(t *testing.T) {
	t.Parallel()
	id := watermill.NewShortUUID()
	topic, label, mail := "orders-"+id, "label-"+id, "mail-"+id
	connect := func() (message.Publisher, message.Subscriber) {
		pub, sub, err := amqpmessage.NewPubSub(amqpmessage.Config{URL: servers.Address(t, servers.RabbitMQ)})
		require.NoError(t, err)
		return pub, sub
	}
	start := func(t *testing.T) (*brokertest.Service, message.Publisher) {
		s := brokertest.NewService(t, 5)
		pub, sub := connect()
		s.Handle(label, topic, sub)
		s.Handle(mail, topic, sub)
		s.Start(pub, mail+".dead")
		return s, pub
	}
	for _, handler := range []string{label, mail} {
		t.Cleanup(func() { brokertest.DeleteHandlerQueues(t, topic, handler) })
	}
	t.Run("FirstDeployment", func(t *testing.T) { start(t) })

	producer, deadLetters := connect()
	t.Cleanup(func() { require.NoError(t, producer.Close()) })
	require.NoError(t, producer.Publish(topic, message.NewMessage("1", []byte("O-1"))))
	crashUntilDeadLetter(t, topic+"_"+label, label+".dead_"+label)

	s, publisher := start(t)
	for _, order := range []string{"O-2", "O-2", brokertest.Broken, "O-3"} {
		require.NoError(t, publisher.Publish(topic, message.NewMessage(order, []byte(order))))
	}

	require.Equal(t, []string{"O-2", "O-3"}, s.Await(label, 2))
	require.Equal(t, []string{"O-1", "O-2", "O-3"}, s.Await(mail, 3))
	// The service has one PoisonQueue, which took the broken event from both handlers.
	await.Value(t, 2, func() int { return brokertest.ReadyInQueue(t, mail+".dead_"+mail) })
	require.Equal(t, 1, brokertest.ReadyInQueue(t, label+".dead_"+label))

	brokertest.LookOften(t, label+".dead_"+label)
	startReplay(t, deadLetters, label+".dead", topic, publisher)

	require.Equal(t, []string{"O-2", "O-3", "O-1"}, s.Await(label, 3))
	require.NoError(t, publisher.Publish(topic, message.NewMessage("4", []byte("O-4"))))
	require.Equal(t, []string{"O-1", "O-2", "O-3", "O-4"}, s.Await(mail, 4))
}

// startReplay replays dead letters until the test ends.
func startReplay(t *testing.T, deadLetters message.Subscriber, from, to string, publisher message.Publisher) {
	t.Helper()
	stopped := make(chan error, 1)
	go func() { stopped <- replayDeadLetters(t.Context(), deadLetters, from, to, publisher) }()
	t.Cleanup(func() { require.NoError(t, <-stopped) })
}

// crashUntilDeadLetter crashes on the only message of a queue until RabbitMQ has moved it to the dead-letter queue.
func crashUntilDeadLetter(t *testing.T, queue, deadLetters string) {
	t.Helper()
	await.True(t, func() bool {
		if brokertest.ReadyInQueue(t, queue) > 0 {
			crash(t, queue)
		}
		return brokertest.ReadyInQueue(t, deadLetters) == 1
	}, "%s did not get the message", deadLetters)
}

// crash receives a message and closes the connection without an ack.
func crash(t *testing.T, queue string) {
	t.Helper()
	brokertest.WithChannel(t, func(channel *amqp091.Channel) {
		deliveries, err := channel.Consume(queue, "", false, false, false, false, nil)
		require.NoError(t, err)
		await.Receive(t, deliveries)
	})
}
