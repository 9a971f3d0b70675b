package order_test

import (
	"context"
	"fmt"
	"os"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/brokers"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/proctest"
	"github.com/watermill-idempotency/idempotency/kafkamessage"
)

const (
	brokerKillsVariable = "ORDER_BROKER_KILLS"
	replicas            = 3
	clusterKeys         = 24
)

// TestKafkaCluster stops brokers while events flow. It never restarts a consumer or the publisher, because that would hide one that
// is stuck.
func TestKafkaCluster(t *testing.T) {
	t.Parallel()
	kills, err := strconv.Atoi(os.Getenv(brokerKillsVariable))
	if err != nil {
		t.Skip("needs three brokers of its own; run: make chaos-kafka")
	}
	c := newCluster(t)
	for range 2 {
		consumer := start(t, c.topic)
		t.Cleanup(func() { require.NoError(t, proctest.Kill(consumer)) })
	}
	stop := c.startPublishing()
	defer stop()
	c.awaitEachKey()

	for n := range kills {
		role, holder := "coordinator", func(r roles) int32 { return r.coordinator }
		if n%2 == 0 {
			role, holder = "leader", func(r roles) int32 { return r.leaders[n/2%len(r.leaders)] }
		}
		victim := holder(c.awaitReplicas(replicas))
		successor := holder(c.interrupt(victim, "--kill"))
		require.NotEqual(t, victim, successor)
		t.Logf("kill %d: the %s moved from broker %d to %d", n+1, role, victim, successor)
	}
	for i := range int32(replicas) {
		c.awaitReplicas(replicas)
		c.interrupt(i + 1)
		t.Logf("broker %d restarted", i+1)
	}
	c.awaitReplicas(replicas)
	stop()

	events := 0
	for key := range clusterKeys {
		last := c.published[key].Load()
		c.awaitEvent(key, last)
		events += int(last)
	}
	var effects, doubled, disordered int
	require.NoError(t, c.pool.QueryRow(t.Context(), judge).Scan(&effects, &doubled, &disordered))
	t.Logf("%d events, %d kills, %d restarts, %d failed calls of Publish: %d lost, %d doubled, %d keys out of order",
		events, kills, replicas, c.refused.Load(), events-effects+doubled, doubled, disordered)
	require.Equal(t, []int{events, 0, 0}, []int{effects, doubled, disordered})
}

type cluster struct {
	*testing.T
	// topic also names the consumer group and the schema.
	topic string
	pool  *pgxpool.Pool
	// published has the number of each key's last event that Kafka has confirmed.
	published [clusterKeys]atomic.Int64
	refused   atomic.Int64
}

// newCluster creates the topic as docs/guides/kafka.md does.
func newCluster(t *testing.T) *cluster {
	t.Helper()
	topic := pgtest.Schema(t)
	subscriber, err := kafkamessage.Parallel(kafka.SubscriberConfig{
		Brokers: kafkaAddresses(), ConsumerGroup: topic, InitializeTopicDetails: &sarama.TopicDetail{NumPartitions: -1, ReplicationFactor: -1},
	}, 1, nil)
	require.NoError(t, err)
	require.NoError(t, brokers.AwaitingLeaders(subscriber).SubscribeInitialize(topic))
	require.NoError(t, subscriber.Close())
	pool := open(t, topic)
	_, err = pool.Exec(t.Context(), "create index on effect (event_key, number)")
	require.NoError(t, err)
	return &cluster{T: t, topic: topic, pool: pool}
}

// startPublishing uses the settings of docs/guides/kafka.md. Like the outbox, it repeats a failed event before the next of its key.
func (c *cluster) startPublishing() (stop func()) {
	config := kafka.DefaultSaramaSyncPublisherConfig()
	config.Version = sarama.V2_1_0_0
	config.Producer.RequiredAcks = sarama.WaitForAll
	config.Producer.Compression, config.Producer.MaxMessageBytes = sarama.CompressionZSTD, 64<<20
	publisher, err := kafka.NewPublisher(kafka.PublisherConfig{
		Brokers: kafkaAddresses(), OverwriteSaramaConfig: config,
		Marshaler: kafka.NewWithPartitioningMarshaler(func(_ string, msg *message.Message) (string, error) { return string(msg.Payload), nil }),
	}, nil)
	require.NoError(c, err)
	ctx, cancel := context.WithCancel(c.Context())
	var publishing sync.WaitGroup
	for key := range clusterKeys {
		publishing.Go(func() {
			// A failed event may be in the topic, so the count is only right after a success.
			for err := error(nil); (ctx.Err() == nil || err != nil) && !c.Failed(); <-time.After(time.Duration(500+20*key) * time.Millisecond) {
				id := fmt.Sprintf("%d/%d", key, c.published[key].Load()+1)
				if err = publisher.Publish(c.topic, message.NewMessage(id, fmt.Append(nil, key))); err != nil {
					c.refused.Add(1)
				} else {
					c.published[key].Add(1)
				}
			}
		})
	}
	return sync.OnceFunc(func() {
		cancel()
		publishing.Wait()
		require.NoError(c, publisher.Close())
	})
}

// interrupt stops a broker until all keys have gone on without it. It returns the roles of that time.
func (c *cluster) interrupt(broker int32, flags ...string) roles {
	name := fmt.Sprint("kafka", broker)
	service(c.T, "stop.sh", append(flags, name)...)
	without := c.awaitReplicas(replicas - 1)
	require.NotContains(c, without.leaders, broker)
	c.awaitEachKey()
	service(c.T, "start.sh", name)
	return without
}

// awaitEachKey waits for the effects of events that are not yet on their way.
func (c *cluster) awaitEachKey() {
	var later [clusterKeys]int64
	for key := range later {
		later[key] = c.published[key].Load() + 2
	}
	for key, number := range later {
		c.awaitEvent(key, number)
	}
}

func (c *cluster) awaitEvent(key int, number int64) {
	// The steps show whether a key that misses the limit is slow or stuck.
	var steps []int64
	require.EventuallyWithT(c, func(t *assert.CollectT) {
		var last int64
		require.NoError(t, c.pool.QueryRow(c.Context(), "select max(number) from effect where event_key = $1", strconv.Itoa(key)).Scan(&last))
		steps = slices.Compact(append(steps, last))
		require.GreaterOrEqual(t, last, number, "key %d went through %v and is published up to %d", key, steps, c.published[key].Load())
	}, patience, 250*time.Millisecond)
}

// roles holds the IDs of brokers.
type roles struct {
	coordinator int32
	leaders     []int32
}

// awaitReplicas waits until all events and offsets have n replicas in sync.
func (c *cluster) awaitReplicas(n int) (r roles) {
	require.EventuallyWithT(c, func(t *assert.CollectT) {
		// A new client has no outdated metadata.
		client, err := sarama.NewClient(kafkaAddresses(), kafkaConfig())
		require.NoError(t, err)
		defer func() { _ = client.Close() }()
		coordinator, err := client.Coordinator(c.topic)
		require.NoError(t, err)
		metadata, err := coordinator.GetMetadata(sarama.NewMetadataRequest(sarama.V2_1_0_0, []string{c.topic, "__consumer_offsets"}))
		require.NoError(t, err)
		r = roles{coordinator: coordinator.ID()}
		for _, topic := range metadata.Topics {
			require.NotEmpty(t, topic.Partitions)
			slices.SortFunc(topic.Partitions, func(a, b *sarama.PartitionMetadata) int { return int(a.ID - b.ID) })
			for _, partition := range topic.Partitions {
				require.Len(t, partition.Isr, n)
				if topic.Name == c.topic {
					r.leaders = append(r.leaders, partition.Leader)
				}
			}
		}
	}, patience, 250*time.Millisecond)
	return r
}
