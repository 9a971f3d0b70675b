package brokertest

import (
	"errors"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	amqp091 "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/examples/shipping"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
)

// ReadyInQueue returns the number of messages in a RabbitMQ queue that no consumer has received.
func ReadyInQueue(t *testing.T, queue string) (messages int) {
	t.Helper()
	WithChannel(t, func(channel *amqp091.Channel) {
		state, err := channel.QueueDeclarePassive(queue, true, false, false, false, nil)
		require.NoError(t, err)
		messages = state.Messages
	})
	return messages
}

// DeleteQueues deletes queues of RabbitMQ, with their messages.
func DeleteQueues(t *testing.T, queues ...string) {
	t.Helper()
	WithChannel(t, func(channel *amqp091.Channel) {
		for _, queue := range queues {
			_, err := channel.QueueDelete(queue, false, false, false)
			require.NoError(t, err)
		}
	})
}

// WithChannel calls use with a channel to RabbitMQ, and then closes its connection.
func WithChannel(t *testing.T, use func(*amqp091.Channel)) {
	t.Helper()
	conn, err := amqp091.Dial(servers.Address(t, servers.RabbitMQ))
	require.NoError(t, err)
	defer func() { require.NoError(t, conn.Close()) }()
	channel, err := conn.Channel()
	require.NoError(t, err)
	use(channel)
}

// CheckConsumerTimeout checks that connect creates its queue without a timeout argument, and that
// it can subscribe to the queue once it exists. Only RabbitMQ 4.3 and later compare that argument when
// a queue is declared again.
func CheckConsumerTimeout(t *testing.T, connect shipping.Connect) {
	t.Helper()
	topic := "orders-" + watermill.NewShortUUID()
	t.Cleanup(func() { DeleteQueues(t, topic, topic+".dead") })
	arguments := amqp091.Table{
		"x-queue-type":              "quorum",
		"x-single-active-consumer":  true,
		"x-dead-letter-exchange":    "",
		"x-dead-letter-routing-key": topic + ".dead",
	}
	declare := func(channel *amqp091.Channel) {
		_, err := channel.QueueDeclare(topic, true, false, false, false, arguments)
		require.NoError(t, err)
	}
	subscribe := func() {
		publisher, subscriber, err := connect(topic, watermill.NopLogger{})
		require.NoError(t, err)
		_, err = subscriber.Subscribe(t.Context(), topic)
		require.NoError(t, errors.Join(err, subscriber.Close(), publisher.Close()))
	}

	subscribe()
	WithChannel(t, declare)
	subscribe()
}

// CheckKeepsDeadLetters puts a message into an empty queue, and looks at it more often than RabbitMQ's default limit allows.
func CheckKeepsDeadLetters(t *testing.T, queue string) {
	t.Helper()
	WithChannel(t, func(channel *amqp091.Channel) {
		require.NoError(t, channel.PublishWithContext(t.Context(), "", queue, true, false, amqp091.Publishing{}))
		await.Value(t, 1, func() int { return ReadyInQueue(t, queue) })
	})
	LookOften(t, queue)
}

// LookOften gets a message 25 times, and closes the connection without an ack each time.
func LookOften(t *testing.T, queue string) {
	t.Helper()
	for looks := range 25 {
		WithChannel(t, func(channel *amqp091.Channel) {
			await.True(t, func() bool {
				_, found, err := channel.Get(queue, false)
				require.NoError(t, err)
				return found
			}, "%s is empty after %d looks", queue, looks)
		})
	}
}
