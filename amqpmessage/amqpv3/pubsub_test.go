package amqpv3_test

import (
	"context"
	"crypto/rand"
	"errors"
	"testing"

	"github.com/ThreeDotsLabs/watermill-amqp/v3/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp091 "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/amqpmessage/amqpv3"
	"github.com/watermill-idempotency/idempotency/amqpmessage/internal/rabbitmqtest"
	"github.com/watermill-idempotency/idempotency/internal/contract"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
)

func TestNewPubSubMarksRedeliveries(t *testing.T) {
	url, topic, id := rabbitmqtest.URL(t), "orders-"+rand.Text(), "label-"+rand.Text()
	conn, err := amqp091.Dial(url)
	require.NoError(t, err)
	channel, err := conn.Channel()
	require.NoError(t, err)
	t.Cleanup(func() {
		for exchange, queue := range map[string]string{topic: topic + "_" + id, id + ".dead": id + ".dead_" + id} {
			_, err := channel.QueueDelete(queue, false, false, false)
			require.NoError(t, errors.Join(err, channel.ExchangeDelete(exchange, false, false)))
		}
		require.NoError(t, conn.Close())
	})

	pub, sub, err := amqpv3.NewPubSub(amqpv3.Config{URL: url, Marshaler: amqp.DefaultMarshaler{}})
	require.NoError(t, err)
	router := message.NewDefaultRouter(nil)
	go func() { _ = router.Run(t.Context()) }()
	defer func() { require.NoError(t, errors.Join(router.Close(), sub.Close(), pub.Close())) }()
	ctx := context.WithValue(t.Context(), contract.ProtectedKey{}, contract.Protected{
		SubscriberID: id,
		Router:       router,
		Admit:        func(contract.Feed) error { return nil },
		Limit:        func(message.Subscriber, int) *contract.Limit { return &contract.Limit{Slots: make(chan struct{}, 1)} },
	})

	firstCtx, stopFirst := context.WithCancel(ctx)
	defer stopFirst()
	first, err := sub.Subscribe(firstCtx, topic)
	require.NoError(t, err)
	require.NoError(t, pub.Publish(topic, message.NewMessage("1", nil)))
	require.False(t, amqp.IsMessageRedelivered(await.Receive(t, first)))
	stopFirst()

	second, err := sub.Subscribe(ctx, topic)
	require.NoError(t, err)
	require.True(t, amqp.IsMessageRedelivered(await.Receive(t, second)))
}
