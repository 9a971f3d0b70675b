package main

import (
	"crypto/rand"
	"strings"
	"testing"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/debeziumtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
	"github.com/watermill-idempotency/idempotency/kafkamessage"
	"github.com/watermill-idempotency/idempotency/parking"
)

func TestCopyEqualsItsSource(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		file                string
		isParallel, mayPark bool
	}{
		"Parallel with parking":        {"postgresql", true, true},
		"Parallel":                     {"mysql", true, false},
		"watermill-kafka with parking": {"mysql", false, true},
		"watermill-kafka":              {"postgresql", false, false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			topic, log := "seats-"+rand.Text(), &logtest.Log{}
			isConsumed := replay(t, topic, debeziumtest.Read(t, test.file))
			config := pgtest.Config(t, 4)
			config.ConnConfig.RuntimeParams["search_path"] = pgtest.Schema(t)
			pool := pgtest.Open(t, config)
			subscriber := newSubscriber(t, topic, test.isParallel)
			if test.mayPark {
				subscriber = parking.Wrap(subscriber)
			}
			router, err := newRouter(t.Context(), pool, topic, subscriber, log.Logger())
			require.NoError(t, err)

			stopped := make(chan error, 1)
			go func() { stopped <- router.Run(t.Context()) }()
			t.Cleanup(func() { require.NoError(t, <-stopped) })
			await.True(t, isConsumed, "some records are not acked")

			var seats string
			var changes, claims int
			require.NoError(t, pool.QueryRow(t.Context(), `select string_agg(id || '=' || guest, ' ' order by id),
				(select sum(n) from seat_changes), (select count(*) from idempotency_claim) from seat_copy`).Scan(&seats, &changes, &claims))
			require.Equal(t, "1=Di 2=Cy 11=Lin 12=Lin 9007199254740993=Bo", seats)
			require.Equal(t, debeziumtest.Changes, changes)
			require.Equal(t, changes+4, claims, "only the rows of the two snapshots have further claims")
			require.Empty(t, log.With("level=ERROR"))
		})
	}
}

func TestChangeIsCountedOnce(t *testing.T) {
	t.Parallel()
	idempotencytest.Run(t, pgtest.URL(t), func(s *idempotencytest.Service) *message.Router {
		pool, err := pgxpool.New(s.Context(), s.DSN)
		require.NoError(s, err)
		s.Cleanup(pool.Close)
		router, err := newRouter(s.Context(), pool, "seats", s.Broker, watermill.NopLogger{})
		require.NoError(s, err)
		return router
	}, debeziumtest.Read(t, "with-schema")[0].Message())
}

func newSubscriber(t *testing.T, group string, isParallel bool) (subscriber message.Subscriber) {
	t.Helper()
	config := kafka.SubscriberConfig{Brokers: brokers(t), Unmarshaler: kafka.DefaultMarshaler{}, ConsumerGroup: group, OverwriteSaramaConfig: saramaConfig()}
	var err error
	if isParallel {
		subscriber, err = kafkamessage.Parallel(config, 3, nil)
	} else {
		subscriber, err = kafka.NewSubscriber(config, nil)
	}
	require.NoError(t, err)
	return subscriber
}

// replay writes the records to a new topic. isConsumed reports whether the group with the topic's name has acked them all.
func replay(t *testing.T, topic string, records []debeziumtest.Record) (isConsumed func() bool) {
	t.Helper()
	client, err := sarama.NewClient(brokers(t), saramaConfig())
	require.NoError(t, err)
	admin, err := sarama.NewClusterAdminFromClient(client)
	require.NoError(t, err)
	require.NoError(t, admin.CreateTopic(topic, &sarama.TopicDetail{NumPartitions: 1, ReplicationFactor: 1}, false))
	t.Cleanup(func() { require.NoError(t, admin.Close()) })
	await.True(t, func() bool {
		_, err := client.GetOffset(topic, 0, sarama.OffsetNewest)
		return err == nil
	}, "Kafka does not serve the topic")

	producer, err := sarama.NewSyncProducerFromClient(client)
	require.NoError(t, err)
	var last int64
	for _, record := range records {
		msg := &sarama.ProducerMessage{Topic: topic, Key: sarama.ByteEncoder(record.Key), Value: sarama.ByteEncoder(record.Value)}
		for name, value := range record.Headers {
			msg.Headers = append(msg.Headers, sarama.RecordHeader{Key: []byte(name), Value: []byte(value)})
		}
		_, last, err = producer.SendMessage(msg)
		require.NoError(t, err)
	}
	require.NoError(t, producer.Close())
	return func() bool {
		offsets, err := admin.ListConsumerGroupOffsets(topic, map[string][]int32{topic: {0}})
		return err == nil && offsets.GetBlock(topic, 0).Offset > last
	}
}

func brokers(t *testing.T) []string {
	t.Helper()
	return strings.Split(servers.Address(t, servers.Kafka), ",")
}

func saramaConfig() *sarama.Config {
	config := kafka.DefaultSaramaSubscriberConfig()
	config.Version, config.Consumer.Offsets.Initial, config.Producer.Return.Successes = sarama.V2_1_0_0, sarama.OffsetOldest, true
	return config
}
