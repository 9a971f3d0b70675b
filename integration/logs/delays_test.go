//nolint:paralleltest // The default logger belongs to the process.
package logs

import (
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/amqpmessage"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
)

// The library recognizes these publishers by the names of their types, which no compiler checks.
var delayIgnoringPublishers = map[string]func(t *testing.T, topic string) message.Publisher{
	"Kafka":         newWatermillKafkaPublisher,
	"WatermillAMQP": newWatermillAMQPPublisher,
	"AMQPMessage": func(t *testing.T, topic string) message.Publisher {
		t.Helper()
		broker, subscriber := plainRabbitMQ(1)(t, topic)
		require.NoError(t, subscriber.Close())
		return broker
	},
	"AllowUnrouted": func(t *testing.T, topic string) message.Publisher {
		t.Helper()
		servers.Address(t, servers.RabbitMQ)
		return amqpmessage.AllowUnrouted(newPublisher(t, "rabbitmq"), topic)
	},
}

func TestReturnedDelayIsRefused(t *testing.T) {
	for broker, connect := range delayIgnoringPublishers {
		t.Run(broker, func(t *testing.T) {
			s, failed := newService(t), make(chan error, 1)
			s.router.AddMiddleware(func(next message.HandlerFunc) message.HandlerFunc {
				return func(msg *message.Message) ([]*message.Message, error) {
					_, err := next(msg)
					failed <- err
					return nil, nil
				}
			})
			orders := gochannel.NewGoChannel(gochannel.Config{}, nil)
			s.router.AddHandler("remind", "orders", orders, s.topic, connect(t, s.topic), func(*message.Message) ([]*message.Message, error) {
				reminder := message.NewMessage(watermill.NewUUID(), nil)
				delay.Message(reminder, delay.For(24*time.Hour))
				return []*message.Message{reminder}, nil
			})
			s.start(t)

			require.NoError(t, orders.Publish("orders", message.NewMessage(watermill.NewUUID(), nil)))

			require.ErrorContains(t, await.Receive(t, failed), "outbox.WithDelays()")
		})
	}
}

func newWatermillKafkaPublisher(t *testing.T, topic string) message.Publisher {
	t.Helper()

	addresses := strings.Split(servers.Address(t, servers.Kafka), ",")
	broker, err := kafka.NewPublisher(kafka.PublisherConfig{Brokers: addresses, Marshaler: kafka.DefaultMarshaler{}}, nil)
	require.NoError(t, err)

	// The first message may fail while the broker creates its topic.
	await.Value(t, nil, func() error { return broker.Publish(topic, message.NewMessage("first", nil)) })
	return broker
}

func newWatermillAMQPPublisher(t *testing.T, _ string) message.Publisher {
	t.Helper()

	config := amqp.NewDurableQueueConfig(servers.Address(t, servers.RabbitMQ))
	broker, err := amqp.NewPublisher(config, watermill.NopLogger{})
	require.NoError(t, err)
	return broker
}
