package order_test

import (
	"context"
	"errors"
	"math/rand/v2"
	"os"
	"strings"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/kafkamessage"
	"github.com/watermill-idempotency/idempotency/postgres"
)

const atOnce = 8

// consume notes each event in the database until it is killed.
func consume(schema string) error {
	ctx := context.Background()
	pool, err := pgxpool.New(ctx, os.Getenv(pgtest.URLVariable)+"&pool_max_conns=9&search_path="+schema)
	if err != nil {
		return err
	}
	store, err := postgres.New(ctx, pool)
	if err != nil {
		return err
	}
	idem, err := idempotency.New(store, idempotency.WithRetries(0), idempotency.WithLogger(watermill.NopLogger{}))
	if err != nil {
		return err
	}
	var logger watermill.LoggerAdapter
	config := kafkaConfig()
	// The cluster's test kills no consumers, so it needs no short sessions and uses the defaults of the guide.
	if os.Getenv(brokerKillsVariable) != "" {
		logger, config = watermill.NewSlogLogger(nil), nil
	}
	subscriber, err := kafkamessage.Parallel(kafka.SubscriberConfig{
		Brokers: kafkaAddresses(), Unmarshaler: kafka.DefaultMarshaler{}, ConsumerGroup: schema, OverwriteSaramaConfig: config,
	}, atOnce, logger)
	if err != nil {
		return err
	}
	router, err := message.NewRouter(message.RouterConfig{}, watermill.NopLogger{})
	if err != nil {
		return err
	}
	idem.Install(router)
	router.AddConsumerHandler("note", schema, subscriber, func(msg *message.Message) error {
		key, number, _ := strings.Cut(msg.UUID, "/")
		_, err := store.DB().Exec(msg.Context(), "insert into effect (event_key, number) values ($1, $2::text::int)", key, number)
		if chance := rand.IntN(100); chance < 5 || strings.HasSuffix(number, "7") && chance < 70 { // some fail again and again
			err = errors.Join(err, errors.New("out of paper"))
		}
		return err
	})
	return router.Run(ctx)
}

func kafkaConfig() *sarama.Config {
	config := kafka.DefaultSaramaSubscriberConfig()
	config.Version = sarama.V2_1_0_0
	config.Consumer.Offsets.Initial = sarama.OffsetOldest
	config.Consumer.Group.Session.Timeout = time.Second // how long a killed consumer keeps its partitions
	config.Consumer.Group.Heartbeat.Interval = 200 * time.Millisecond
	return config
}
