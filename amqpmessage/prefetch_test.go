package amqpmessage_test

import (
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp091 "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/amqpmessage"
)

func TestConsumingWithoutCrashProtectionIsLogged(t *testing.T) {
	t.Parallel()
	q := newQueue(t, amqp091.Table{"x-queue-type": "quorum", "x-delivery-limit": 20})
	q.publish(message.NewMessage("1", nil))

	// The consumer takes the only channel, which leaves none for inspecting the queue.
	q.config.Connection.AmqpConfig = &amqp091.Config{ChannelMax: 1}
	logger := watermill.NewCaptureLogger()
	subscriber, err := amqpmessage.ParallelByKey(q.config, 4, keyOf, logger)
	require.NoError(t, err)
	t.Cleanup(func() { _ = subscriber.Close() })

	messages, err := subscriber.Subscribe(t.Context(), q.name)
	require.NoError(t, err)
	receive(t, messages).Ack()

	logged := logger.Captured()[watermill.ErrorLogLevel]
	require.Len(t, logged, 1)
	require.Contains(t, logged[0].Msg, "crash loop")
	require.ErrorIs(t, logged[0].Err, amqp091.ErrChannelMax)
}
