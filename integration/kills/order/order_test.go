// Package order kills consumers and Kafka, and checks that each event takes effect once and in the order of its key. It needs
// PostgreSQL and Kafka.
package order_test

import (
	"errors"
	"fmt"
	"strconv"
	"strings"
	"testing"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/brokers"
	"github.com/watermill-idempotency/idempotency/integration/internal/killtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/killtest/ordered"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
)

const partitions, keys, eventsAKill = 4, 50, 200

func TestMain(m *testing.M) {
	killtest.ServeIfChild[ordered.Consumer](killtest.Restart)
	m.Run()
}

// TestKills spreads its kills evenly over the events. After every 4th kill, it pauses a consumer until Kafka has expelled it. After
// every 30th, it kills Kafka.
func TestKills(t *testing.T) {
	t.Parallel()
	run := killtest.Begin(t, 4)
	address, db := ordered.NewDatabase(run)
	consumer := ordered.Consumer{Database: address, Brokers: strings.Split(servers.Address(t, servers.Kafka), ","), Topic: killtest.NewName()}
	events := run.Kills * eventsAKill
	publish(run, consumer, events)
	fleet := run.StartFleet(3, consumer, nil)

	for n := range run.Kills {
		run.AwaitQuery(db, n*eventsAKill, ordered.Count)
		neighbor := fleet.ReplaceAny()
		if n%4 == 3 {
			resume := neighbor.Pause()
			run.AwaitQuery(db, n*eventsAKill+eventsAKill/2, ordered.Count)
			resume()
		}
		if n%30 == 29 {
			broker := run.OwnBroker("kafka")
			broker.Kill()
			broker.Start()
		}
	}
	run.AwaitQuery(db, events, ordered.Count)

	t.Logf("%d kills of consumers, %d pauses, %d kills of Kafka", run.Kills, run.Kills/4, run.Kills/30)
	run.Judge(events, ordered.Select, db)
}

func publish(run *killtest.Run, to ordered.Consumer, events int) {
	config := ordered.KafkaConfig()
	config.Producer.Return.Successes = true
	config.Producer.Idempotent, config.Producer.RequiredAcks, config.Net.MaxOpenRequests = true, sarama.WaitForAll, 1 // These keep the order.
	config.Admin.Timeout = run.Patience
	admin := killtest.Must(sarama.NewClusterAdmin(to.Brokers, config))
	require.NoError(run, errors.Join(admin.CreateTopic(to.Topic, &sarama.TopicDetail{NumPartitions: partitions, ReplicationFactor: 1}, false), admin.Close()))
	run.Cleanup(func() {
		admin, err := sarama.NewClusterAdmin(to.Brokers, config) // Kafka may have been killed meanwhile.
		require.NoError(run, err)
		require.NoError(run, errors.Join(admin.DeleteTopic(to.Topic), admin.Close()))
	})
	require.NoError(run, brokers.AwaitLeaders(to.Topic))
	var batch []*sarama.ProducerMessage
	var numbers [keys]int
	for range events {
		key := run.Random.IntN(keys)
		numbers[key]++
		batch = append(batch, &sarama.ProducerMessage{
			Topic: to.Topic, Key: sarama.StringEncoder(strconv.Itoa(key)),
			Headers: []sarama.RecordHeader{{Key: []byte(kafka.UUIDHeaderKey), Value: fmt.Appendf(nil, "%d/%d", key, numbers[key])}},
		})
	}
	producer := killtest.Must(sarama.NewSyncProducer(to.Brokers, config))
	require.NoError(run, errors.Join(producer.SendMessages(batch), producer.Close()))
}
