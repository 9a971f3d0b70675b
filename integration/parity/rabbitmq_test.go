package parity_test

import (
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp091 "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/amqpmessage"
)

// deliveryLimit is the default of RabbitMQ 4.
const deliveryLimit = 20

// rabbitBroker has an exchange for each topic, and a quorum queue for each of its groups.
var rabbitBroker = broker{
	name:     "RabbitMQ",
	restarts: deliveryLimit + 1,
	watermills: func(t *testing.T, c client) (subscriber, error) {
		return amqp.NewSubscriber(rabbitConfig(t, c), watermill.NopLogger{})
	},
	ours: func(t *testing.T, c client) (subscriber, error) {
		return amqpmessage.ParallelByKey(rabbitConfig(t, c), atOnce, keyOf, c.log)
	},
	publisher: func(t *testing.T) message.Publisher {
		publisher, err := amqpmessage.NewPublisher(rabbitConfig(t, newClient("")))
		require.NoError(t, err)
		return publisher
	},
	remove: func(t *testing.T, topic, group string) {
		config := rabbitConfig(t, newClient(group))
		conn, err := amqp091.Dial(config.Connection.AmqpURI)
		require.NoError(t, err)
		defer func() { _ = conn.Close() }()
		channel, err := conn.Channel()
		require.NoError(t, err)
		_, err = channel.QueueDelete(config.Queue.GenerateName(topic), false, false, false)
		require.NoError(t, err)
		require.NoError(t, channel.ExchangeDelete(topic, false, false))
	},
}

func rabbitConfig(t *testing.T, c client) amqp.Config {
	t.Helper()
	config := amqp.NewDurablePubSubConfig(address(t, "IDEMPOTENCY_AMQP_URL"), amqp.GenerateQueueNameTopicNameWithSuffix(c.group))
	config.Connection.AmqpConfig = &amqp091.Config{Dial: c.network.Dial}
	config.Queue.Arguments = amqp091.Table{"x-queue-type": "quorum", "x-delivery-limit": int32(deliveryLimit)}
	config.Marshaler = rabbitMarshaler{decode: c.decode}
	return config
}

type rabbitMarshaler struct {
	amqpmessage.Marshaler
	decode func(*message.Message) error
}

func (m rabbitMarshaler) Unmarshal(delivery amqp091.Delivery) (*message.Message, error) {
	msg, err := m.Marshaler.Unmarshal(delivery)
	if err == nil {
		err = m.decode(msg)
	}
	if err != nil {
		return nil, err
	}
	return msg, nil
}
