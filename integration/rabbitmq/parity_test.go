package rabbitmq_test

import (
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp091 "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/amqpmessage"
	"github.com/watermill-idempotency/idempotency/integration/internal/paritytest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
)

func TestNeverWorseThanWatermill(t *testing.T) {
	t.Parallel()
	paritytest.NeverWorseThanWatermill(t, compared)
}

func TestWatermillSuite(t *testing.T) { paritytest.WatermillSuite(t, compared) }

// deliveryLimit is the default of RabbitMQ 4.
const deliveryLimit = 20

// compared has an exchange for each topic, and a quorum queue for each of its groups.
var compared = paritytest.Broker{
	Restarts: deliveryLimit + 1,
	Watermills: func(t *testing.T, c paritytest.Client) (paritytest.Subscriber, error) {
		return amqp.NewSubscriber(rabbitConfig(t, c), watermill.NopLogger{})
	},
	Ours: func(t *testing.T, c paritytest.Client) (paritytest.Subscriber, error) {
		return amqpmessage.ParallelByKey(rabbitConfig(t, c), paritytest.AtOnce, paritytest.KeyOf, c.Log)
	},
	Publisher: func(t *testing.T) message.Publisher {
		publisher, err := amqpmessage.NewPublisher(rabbitConfig(t, paritytest.NewClient("")))
		require.NoError(t, err)
		return publisher
	},
	Remove: func(t *testing.T, topic, group string) {
		config := rabbitConfig(t, paritytest.NewClient(group))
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

func rabbitConfig(t *testing.T, c paritytest.Client) amqp.Config {
	t.Helper()
	config := amqp.NewDurablePubSubConfig(servers.Address(t, servers.RabbitMQ), amqp.GenerateQueueNameTopicNameWithSuffix(c.Group))
	config.Connection.AmqpConfig = &amqp091.Config{Dial: c.Network.Dial}
	config.Queue.Arguments = amqp091.Table{"x-queue-type": "quorum", "x-delivery-limit": int32(deliveryLimit)}
	config.Marshaler = rabbitMarshaler{decode: c.Decode}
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
