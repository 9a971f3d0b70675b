// Package ordered has a consumer of Kafka that notes the order in which events take effect on PostgreSQL.
package ordered

import (
	"context"
	"database/sql"
	"errors"
	"strings"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/killtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/kafkamessage"
	"github.com/watermill-idempotency/idempotency/postgres"
)

// These statements use the table of effects.
const (
	Insert = "insert into effect (event_key, number) values ($1, $2::text::int)"
	Count  = "select count(*) from effect"
	Select = "select event_key, number from effect order by id"
)

// NewDatabase makes a schema with the tables of the store and the table of effects.
func NewDatabase(run *killtest.Run) (address string, db *sql.DB) {
	address = pgtest.URL(run) + "&search_path=" + pgtest.Schema(run)
	pool := pgtest.Open(run, killtest.Must(pgxpool.ParseConfig(address)))
	require.NoError(run, postgres.Migrate(run.Context(), pool))
	db = stdlib.OpenDBFromPool(pool)
	run.Exec(db, "create table effect (id bigserial primary key, event_key text, number int)")
	return address, db
}

// Consumer handles events such as "7/1" and "7/2", which have the key "7". Some attempts fail after their write.
type Consumer struct {
	Database string
	Brokers  []string
	// Topic also names the consumer group.
	Topic string
	// HasDefaults uses the settings of docs/guides/kafka-existing.md. Only a test that kills consumers needs shorter sessions.
	HasDefaults bool
}

// Serve implements [killtest.Service].
func (c Consumer) Serve(ctx context.Context, random killtest.Random) error {
	store := killtest.Must(postgres.New(ctx, killtest.Must(pgxpool.New(ctx, c.Database+"&pool_max_conns=9"))))
	var logger watermill.LoggerAdapter
	config := KafkaConfig()
	if c.HasDefaults {
		logger, config = watermill.NewSlogLogger(nil), nil
	}
	subscriber := killtest.Must(kafkamessage.Parallel(kafka.SubscriberConfig{
		Brokers: c.Brokers, Unmarshaler: kafka.DefaultMarshaler{}, ConsumerGroup: c.Topic, OverwriteSaramaConfig: config,
	}, 8, logger))
	router := killtest.NewRouter(store, idempotency.WithRetries(0))
	router.AddConsumerHandler("note", c.Topic, subscriber, func(msg *message.Message) error {
		key, number, _ := strings.Cut(msg.UUID, "/")
		_, err := store.DB().Exec(msg.Context(), Insert, key, number)
		if chance := random.IntN(100); chance < 5 || strings.HasSuffix(number, "7") && chance < 70 { // Some fail again and again.
			err = errors.Join(err, errors.New("out of paper"))
		}
		return err
	})
	return router.Run(ctx)
}

// KafkaConfig lets a killed consumer keep its partitions for only a second.
func KafkaConfig() *sarama.Config {
	config := kafka.DefaultSaramaSubscriberConfig()
	config.Version = sarama.V2_1_0_0
	config.Consumer.Offsets.Initial = sarama.OffsetOldest
	config.Consumer.Group.Session.Timeout = time.Second
	config.Consumer.Group.Heartbeat.Interval = 200 * time.Millisecond
	return config
}
