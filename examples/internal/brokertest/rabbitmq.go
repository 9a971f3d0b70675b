package brokertest

import (
	"testing"

	amqp091 "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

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

// DeleteHandlerQueues deletes what amqpmessage.NewPubSub has declared for a handler.
func DeleteHandlerQueues(t *testing.T, topic, subscriberID string) {
	t.Helper()
	deadLetters := subscriberID + ".dead"
	DeleteQueues(t, topic+"_"+subscriberID, deadLetters+"_"+subscriberID)
	WithChannel(t, func(channel *amqp091.Channel) {
		require.NoError(t, channel.ExchangeDelete(topic, false, false))
		require.NoError(t, channel.ExchangeDelete(deadLetters, false, false))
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
