// Package order kills consumers, Kafka and databases, and checks that each event takes effect once and in the order of its key.
//
// The consumers are processes: this test binary, run again.
package order_test

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/brokers"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/proctest"
	"github.com/watermill-idempotency/idempotency/postgres"
)

const (
	partitions   = 4
	keys         = 50
	eventsAKill  = 200
	patience     = 2 * time.Minute
	restartEvery = 30 // kills
)

// judge counts the effects, those that are doubled, and the keys that are out of order.
const judge = `select count(*), count(*) - count(distinct concat(event_key, '/', number)), count(distinct case when number < earlier then event_key end)
	from (select event_key, number, lag(number) over (partition by event_key order by id) as earlier from effect) e`

// schemaVariable names the schema and the topic in the processes that are consumers.
const schemaVariable = "IDEMPOTENCY_ORDER_SCHEMA"

func TestMain(m *testing.M) {
	for schema := os.Getenv(schemaVariable); schema != ""; {
		fmt.Fprintln(os.Stderr, "consumer:", consume(schema)) // it cannot start while Kafka is down
		<-time.After(time.Second)
	}
	for spec := os.Getenv(parkingVariable); spec != ""; {
		fmt.Fprintln(os.Stderr, "consumer:", consumeWithParking(spec)) // It cannot start while the database is down.
		<-time.After(time.Second)
	}
	os.Exit(m.Run())
}

// TestKills kills consumers, and pauses some until Kafka has expelled them. ORDER_KILLS makes it longer. With ORDER_OWN_KAFKA, it
// kills Kafka as well, in the folder that IDEMPOTENCY_SERVICES_DIR names.
func TestKills(t *testing.T) {
	t.Parallel()
	kills := 4
	if n, err := strconv.Atoi(os.Getenv("ORDER_KILLS")); err == nil {
		kills = n
	}
	schema := pgtest.Schema(t)
	pool := open(t, schema)
	publish(t, schema, kills*eventsAKill)
	consumers := make([]*exec.Cmd, 3)
	for i := range consumers {
		consumers[i] = start(t, schema)
	}
	defer func() {
		for _, c := range consumers {
			if err := proctest.Kill(c); err != nil {
				t.Error(err)
			}
		}
	}()

	pauses, restarts := 0, 0
	for n := range kills { // evenly, until all events are processed
		await(t, pool, n*eventsAKill)
		i := rand.IntN(len(consumers))
		require.NoError(t, proctest.Kill(consumers[i]))
		consumers[i] = start(t, schema)
		if n%4 == 3 {
			paused := consumers[(i+1)%len(consumers)].Process
			require.NoError(t, paused.Signal(syscall.SIGSTOP))
			await(t, pool, n*eventsAKill+eventsAKill/2)
			require.NoError(t, paused.Signal(syscall.SIGCONT))
			pauses++
		}
		if n%restartEvery == restartEvery-1 && os.Getenv("ORDER_OWN_KAFKA") != "" {
			service(t, "stop.sh", "--kill", "kafka")
			service(t, "start.sh", "kafka")
			restarts++
		}
	}
	await(t, pool, kills*eventsAKill)

	var effects, doubled, disordered int
	require.NoError(t, pool.QueryRow(t.Context(), judge).Scan(&effects, &doubled, &disordered))
	t.Logf("%d events, %d kills of consumers, %d pauses, %d kills of Kafka: %d lost, %d doubled, %d keys out of order",
		kills*eventsAKill, kills, pauses, restarts, kills*eventsAKill-effects+doubled, doubled, disordered)
	require.Equal(t, []int{kills * eventsAKill, 0, 0}, []int{effects, doubled, disordered})
}

func open(t *testing.T, schema string) *pgxpool.Pool {
	t.Helper()
	config := pgtest.Config(t, 2)
	config.ConnConfig.RuntimeParams["search_path"] = schema
	pool := pgtest.Open(t, config)
	require.NoError(t, postgres.Migrate(t.Context(), pool))
	_, err := pool.Exec(t.Context(), "create table effect (id bigserial primary key, event_key text, number int)")
	require.NoError(t, err)
	return pool
}

// publish publishes events such as "7/1" and "7/2", which have the key "7".
func publish(t *testing.T, topic string, events int) {
	t.Helper()
	config := kafkaConfig()
	config.Producer.Return.Successes = true
	config.Producer.Idempotent, config.Producer.RequiredAcks, config.Net.MaxOpenRequests = true, sarama.WaitForAll, 1 // keeps the order
	admin, err := sarama.NewClusterAdmin(kafkaAddresses(), config)
	require.NoError(t, err)
	require.NoError(t, admin.CreateTopic(topic, &sarama.TopicDetail{NumPartitions: partitions, ReplicationFactor: 1}, false))
	require.NoError(t, admin.Close())
	t.Cleanup(func() {
		admin, err := sarama.NewClusterAdmin(kafkaAddresses(), config) // Kafka may have been killed meanwhile
		require.NoError(t, err)
		require.NoError(t, errors.Join(admin.DeleteTopic(topic), admin.Close()))
	})
	require.NoError(t, brokers.AwaitLeaders(topic))
	producer, err := sarama.NewSyncProducer(kafkaAddresses(), config)
	require.NoError(t, err)
	var batch []*sarama.ProducerMessage
	numbers := make(map[int]int)
	for range events {
		key := rand.IntN(keys)
		numbers[key]++
		batch = append(batch, &sarama.ProducerMessage{
			Topic: topic, Key: sarama.StringEncoder(strconv.Itoa(key)),
			Headers: []sarama.RecordHeader{{Key: []byte(kafka.UUIDHeaderKey), Value: fmt.Appendf(nil, "%d/%d", key, numbers[key])}},
		})
	}
	require.NoError(t, errors.Join(producer.SendMessages(batch), producer.Close()))
}

func kafkaAddresses() []string { return strings.Split(os.Getenv("IDEMPOTENCY_KAFKA_BROKERS"), ",") }

func start(t *testing.T, schema string) *exec.Cmd {
	t.Helper()
	consumer := proctest.Command(schemaVariable + "=" + schema)
	require.NoError(t, consumer.Start())
	return consumer
}

// await waits until so many events have taken effect.
func await(t *testing.T, pool *pgxpool.Pool, events int) {
	t.Helper()
	effects := 0
	require.Eventually(t, func() bool {
		return pool.QueryRow(t.Context(), "select count(*) from effect").Scan(&effects) == nil && effects >= events
	}, patience, 20*time.Millisecond, "%d events have taken effect", events)
}

func service(t *testing.T, script string, args ...string) {
	t.Helper()
	output, err := exec.CommandContext(t.Context(), "../services/"+script, args...).CombinedOutput()
	require.NoError(t, err, string(output))
}
