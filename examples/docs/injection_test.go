//go:build docs

package docs

import (
	"errors"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
	"go.uber.org/fx"
	"go.uber.org/fx/fxtest"

	"github.com/watermill-idempotency/idempotency/examples/internal/brokertest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
	"github.com/watermill-idempotency/idempotency/kafkamessage"
	"github.com/watermill-idempotency/idempotency/postgres"
)

// The handler is added after the module has installed the middleware, and its first attempt fails after its write.
func TestFxGivesHandlersTheTransactionAndTheOutbox(t *testing.T) {
	t.Parallel()
	id := watermill.NewShortUUID()
	orders, labels := "orders-"+id, "labels-"+id
	brokertest.AwaitKafkaTopic(t, orders)
	brokertest.AwaitKafkaTopic(t, labels)
	pool, announced := newPool(t, labelTable), make(chan string, 2)
	config := kafkamessage.Config{Brokers: strings.Split(servers.Address(t, servers.Kafka), ",")}
	var publisher message.Publisher

	addHandlers := func(router *message.Router, bus Bus, db postgres.Pool) {
		publisher = bus.Publisher
		save := failOnce(db)
		router.AddConsumerHandler("create-"+id, orders, bus.Subscriber, func(msg *message.Message) error {
			created := message.NewMessageWithContext(msg.Context(), watermill.NewUUID(), msg.Payload)
			return errors.Join(publisher.Publish(labels, created), save(msg))
		})
		router.AddConsumerHandler("print-"+id, labels, bus.Subscriber, func(msg *message.Message) error {
			announced <- string(msg.Payload)
			return nil
		})
	}
	app := fxtest.New(t, fx.Supply(pool, config), fx.Invoke(addHandlers), idempotencyModule)
	defer app.RequireStart().RequireStop()

	for _, order := range []string{"O-1", "O-1", "O-2"} {
		require.NoError(t, publisher.Publish(orders, message.NewMessage(order, []byte(order))))
	}

	require.Equal(t, []string{"O-1", "O-2"}, []string{await.Receive(t, announced), await.Receive(t, announced)})
	require.Equal(t, "2", query(t, pool, countLabels))
}
