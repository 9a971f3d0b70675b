package logs

import (
	"context"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/amqpmessage"
	"github.com/watermill-idempotency/idempotency/integration/internal/outboxtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
	"github.com/watermill-idempotency/idempotency/outbox"
)

// The outbox knows these publishers by the names of their types, which no compiler checks.
//
//nolint:paralleltest // The default logger belongs to the process.
func TestShutdownLeavesNothingForTheBrokersOfTheManual(t *testing.T) {
	for name, connect := range map[string]func(t *testing.T) message.Publisher{
		"Kafka": func(t *testing.T) message.Publisher {
			t.Helper()
			addresses := strings.Split(servers.Address(t, servers.Kafka), ",")
			broker, err := kafka.NewPublisher(kafka.PublisherConfig{Brokers: addresses, Marshaler: kafka.DefaultMarshaler{}}, nil)
			require.NoError(t, err)
			return broker
		},
		"RabbitMQ": func(t *testing.T) message.Publisher {
			t.Helper()
			broker, err := amqpmessage.NewPublisher(amqp.NewDurableQueueConfig(servers.Address(t, servers.RabbitMQ)))
			require.NoError(t, err)
			return amqpmessage.AllowUnrouted(broker)
		},
	} {
		t.Run(name, func(t *testing.T) {
			s := newService(t)
			broker := connect(t)
			db := stdlib.OpenDBFromPool(s.pool)
			defer func() { require.NoError(t, db.Close()) }()
			box := outboxtest.Open(t, db, outbox.WithSchema(s.topic))
			publisher, err := outbox.NewPublisher(t.Context(), db, broker, outbox.WithSchema(s.topic))
			require.NoError(t, err)
			// The first message may wait for the broker to create its topic, and Shutdown has little time.
			await.Value(t, nil, func() error { return broker.Publish(s.topic, message.NewMessage("first", nil)) })
			ended, end := context.WithCancel(t.Context())
			end()
			publisher.Start(ended, s.router)
			tx, err := db.BeginTx(t.Context(), nil)
			require.NoError(t, err)
			require.NoError(t, publisher.Publish(s.topic, message.NewMessageWithContext(outbox.InTx(t.Context(), tx), "last", nil)))
			require.NoError(t, tx.Commit())

			require.NoError(t, publisher.Shutdown())

			require.Zero(t, outboxtest.Backlog(t, box))
			require.Empty(t, s.log.With("outbox"))
		})
	}
}
