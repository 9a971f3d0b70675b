package logs

import (
	"context"
	"database/sql"
	"strings"
	"testing"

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
	for name, connect := range map[string]func(t *testing.T, topic string) message.Publisher{
		"Kafka": func(t *testing.T, _ string) message.Publisher {
			t.Helper()
			addresses := strings.Split(servers.Address(t, servers.Kafka), ",")
			broker, err := kafka.NewPublisher(kafka.PublisherConfig{Brokers: addresses, Marshaler: kafka.DefaultMarshaler{}}, nil)
			require.NoError(t, err)
			return broker
		},
		"RabbitMQ": func(t *testing.T, topic string) message.Publisher {
			t.Helper()
			broker, subscriber := plainRabbitMQ(1)(t, topic)
			require.NoError(t, subscriber.Close())
			return broker
		},
	} {
		t.Run(name, func(t *testing.T) {
			s := newService(t)
			broker := connect(t, s.topic)
			db := stdlib.OpenDBFromPool(s.pool)
			defer func() { require.NoError(t, db.Close()) }()
			// The first message may wait for the broker to create its topic, and Shutdown has little time.
			await.Value(t, nil, func() error { return broker.Publish(s.topic, message.NewMessage("first", nil)) })

			endWithAMessage(t, s, db, broker)

			require.Zero(t, outboxtest.Backlog(t, outboxtest.Open(t, db, outbox.WithSchema(s.topic))))
			require.Empty(t, s.log.With("outbox"))
		})
	}
}

// The queue of this process may have gone with its handlers, and AllowUnrouted would hide that.
//
//nolint:paralleltest // The default logger belongs to the process.
func TestShutdownForwardsNothingThroughAllowUnrouted(t *testing.T) {
	s := newService(t)
	servers.Address(t, servers.RabbitMQ)
	db := stdlib.OpenDBFromPool(s.pool)
	defer func() { require.NoError(t, db.Close()) }()

	endWithAMessage(t, s, db, amqpmessage.AllowUnrouted(newPublisher(t, "rabbitmq"), s.topic))

	require.Len(t, s.log.With("shutting down with unsent messages", "messages=1"), 1)
}

// endWithAMessage stores a message after the context of Start has ended, and calls Shutdown.
func endWithAMessage(t *testing.T, s *service, db *sql.DB, broker message.Publisher) {
	t.Helper()
	publisher, err := outbox.OpenPublisher(t.Context(), db, broker, outbox.WithSchema(s.topic))
	require.NoError(t, err)
	ended, end := context.WithCancel(t.Context())
	end()
	publisher.Start(ended, nil)
	tx, err := db.BeginTx(t.Context(), nil)
	require.NoError(t, err)
	require.NoError(t, publisher.Publish(s.topic, message.NewMessageWithContext(outbox.InTx(t.Context(), tx), "last", nil)))
	require.NoError(t, tx.Commit())
	require.NoError(t, publisher.Shutdown())
}
