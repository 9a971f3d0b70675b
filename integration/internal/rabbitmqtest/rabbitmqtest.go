// Package rabbitmqtest connects the service of package shoptest to RabbitMQ.
package rabbitmqtest

import (
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	amqp3 "github.com/ThreeDotsLabs/watermill-amqp/v3/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp091 "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/amqpmessage"
	"github.com/watermill-idempotency/idempotency/integration/internal/shoptest"
)

// Classic is watermill-amqp 2 on classic queues. Quorum is amqpmessage, and Version3 is watermill-amqp 3, both on quorum queues.
var (
	Classic = shoptest.Adapter{
		Name: "RabbitMQ", Server: "rabbitmq", Open: newRabbit, IgnoresDeadline: true, Blocks: true, RacesAtRestart: true,
	}
	Quorum = shoptest.Adapter{
		Name: "RabbitMQQuorum", Server: "rabbitmq", Open: newQuorumRabbit, Repository: "sqlc", IgnoresDeadline: true,
	}
	Version3 = shoptest.Adapter{
		Name: "RabbitMQ3", Server: "rabbitmq", Open: newRabbit3, Repository: "sqlx", IgnoresDeadline: true, Blocks: true, RacesAtRestart: true,
	}
)

// quorum are the arguments of a quorum queue with the delivery limit that RabbitMQ 4 sets by default.
var quorum = amqp091.Table{"x-queue-type": "quorum", "x-delivery-limit": int32(20)}

// Rabbit has a queue for each topic.
type Rabbit struct {
	shoptest.Place
	Config amqp.Config
	conn   *amqp091.Connection // of the test
}

func newRabbit(t *testing.T, p shoptest.Place) shoptest.Broker {
	t.Helper()
	return connectToRabbit(t, p, nil)
}

func newQuorumRabbit(t *testing.T, p shoptest.Place) shoptest.Broker {
	t.Helper()
	return connectToRabbit(t, p, quorum)
}

func connectToRabbit(t *testing.T, p shoptest.Place, arguments amqp091.Table) *Rabbit {
	t.Helper()
	r := &Rabbit{Place: p, Config: amqp.NewDurableQueueConfig(p.Address)}
	r.Config.Queue.Arguments = arguments
	r.Config.Marshaler = amqpmessage.Marshaler{}
	t.Cleanup(func() {
		if r.conn != nil {
			_ = r.conn.Close()
		}
	})
	return r
}

// Channel lends a channel of the test's own connection.
func (r *Rabbit) Channel(t *testing.T, use func(c *amqp091.Channel)) {
	t.Helper()
	if r.conn == nil || r.conn.IsClosed() { // by a restart of the server
		var err error
		r.conn, err = amqp091.Dial(r.Address)
		require.NoError(t, err)
	}
	channel, err := r.conn.Channel()
	require.NoError(t, err)
	defer func() { _ = channel.Close() }()
	use(channel)
}

// Create declares a queue.
func (r *Rabbit) Create(t *testing.T, topic string) {
	t.Helper()
	r.Channel(t, func(c *amqp091.Channel) {
		_, err := c.QueueDeclare(topic, true, false, false, false, r.Config.Queue.Arguments)
		require.NoError(t, err)
	})
	t.Cleanup(func() {
		r.Channel(t, func(c *amqp091.Channel) {
			_, err := c.QueueDelete(topic, false, false, false)
			require.NoError(t, err)
		})
	})
}

// Publisher returns amqpmessage's publisher.
func (r *Rabbit) Publisher(t *testing.T) message.Publisher {
	t.Helper()
	publisher, err := amqpmessage.NewPublisher(r.Config)
	require.NoError(t, err)
	return publisher
}

// Subscriber returns watermill-amqp's for classic queues and amqpmessage's for quorum queues, so that tests use both.
func (r *Rabbit) Subscriber(t *testing.T, _ string) message.Subscriber {
	t.Helper()
	if r.Config.Queue.Arguments == nil {
		subscriber, err := amqp.NewSubscriber(r.Config, watermill.NopLogger{})
		require.NoError(t, err)
		return subscriber
	}
	subscriber, err := amqpmessage.ParallelByKey(r.Config, 4, shoptest.OrderOf, nil)
	require.NoError(t, err)
	return subscriber
}

// Unacked returns the number of messages in the queue. Those that a running consumer holds are back, or gone, when it has
// closed.
func (r *Rabbit) Unacked(t *testing.T, topic string) (n int) {
	t.Helper()
	r.Channel(t, func(c *amqp091.Channel) {
		queue, err := c.QueueDeclarePassive(topic, true, false, false, false, nil)
		require.NoError(t, err)
		n = queue.Messages
	})
	return n
}

// rabbit3 uses version 3 of watermill-amqp.
type rabbit3 struct {
	*Rabbit
	config amqp3.Config
}

func newRabbit3(t *testing.T, p shoptest.Place) shoptest.Broker {
	t.Helper()
	r := rabbit3{Rabbit: connectToRabbit(t, p, quorum), config: amqp3.NewDurableQueueConfig(p.Address)}
	r.config.Queue.Arguments = quorum
	r.config.Marshaler = amqpmessage.Marshaler{}
	r.config.Publish.ConfirmDelivery = true
	return r
}

func (r rabbit3) Publisher(t *testing.T) message.Publisher {
	t.Helper()
	publisher, err := amqp3.NewPublisher(r.config, watermill.NopLogger{})
	require.NoError(t, err)
	return publisher
}

func (r rabbit3) Subscriber(t *testing.T, _ string) message.Subscriber {
	t.Helper()
	subscriber, err := amqp3.NewSubscriber(r.config, watermill.NopLogger{})
	require.NoError(t, err)
	return subscriber
}
