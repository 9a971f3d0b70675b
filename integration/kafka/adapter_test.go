package kafka_test

import (
	"strings"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/shoptest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/kafkamessage"
)

var (
	watermills = shoptest.Adapter{Name: "Kafka", Server: "kafka", Open: newKafka, Repository: "GORM", Blocks: true}
	parallel   = shoptest.Adapter{Name: "KafkaParallel", Server: "kafka", Open: newParallelKafka}
)

// kafkaBroker has one group for each topic, with the topic's name.
type kafkaBroker struct {
	shoptest.Place
	brokers []string
	atOnce  int // argument of kafkamessage.Parallel; 0 for the subscriber of watermill-kafka
	client  sarama.Client
	admin   sarama.ClusterAdmin
	// configure changes the configuration of later publishers and subscribers.
	configure func(*sarama.Config)
	// topicConfig has the settings of later topics.
	topicConfig map[string]*string
}

func newKafka(t *testing.T, p shoptest.Place) shoptest.Broker {
	t.Helper()
	return connectToKafka(t, p, 0)
}

func newParallelKafka(t *testing.T, p shoptest.Place) shoptest.Broker {
	t.Helper()
	return connectToKafka(t, p, 4)
}

func connectToKafka(t *testing.T, p shoptest.Place, atOnce int) *kafkaBroker {
	t.Helper()
	k := &kafkaBroker{Place: p, brokers: strings.Split(p.Address, ","), atOnce: atOnce, configure: func(*sarama.Config) {}}
	var err error
	k.client, err = sarama.NewClient(k.brokers, k.config())
	require.NoError(t, err)
	k.admin, err = sarama.NewClusterAdminFromClient(k.client)
	require.NoError(t, err)
	t.Cleanup(func() { _ = k.admin.Close() }) // with the client
	return k
}

func (k *kafkaBroker) config() *sarama.Config {
	config := kafka.DefaultSaramaSubscriberConfig()
	config.Version = sarama.V2_1_0_0
	config.Consumer.Offsets.Initial = sarama.OffsetOldest
	config.Consumer.Offsets.AutoCommit.Interval = 100 * time.Millisecond
	config.Consumer.IsolationLevel = sarama.ReadCommitted
	if k.WillCrash {
		config.Consumer.Group.Session.Timeout = 2 * time.Second // how long a killed consumer keeps its partitions
	}
	config.Consumer.Group.Rebalance.Timeout = k.AckDeadline // how long a handler may delay other instances
	config.Consumer.Group.Heartbeat.Interval = 300 * time.Millisecond
	config.Consumer.Group.Rebalance.Retry.Backoff = 200 * time.Millisecond
	config.Producer.Retry.Max = 100 // for 10 seconds, because a new topic may have no leader yet
	config.Producer.Return.Successes = true
	config.Producer.RequiredAcks = sarama.WaitForAll
	k.configure(config)
	return config
}

func (k *kafkaBroker) Create(t *testing.T, topic string) {
	t.Helper()
	detail := &sarama.TopicDetail{NumPartitions: k.Partitions, ReplicationFactor: 1, ConfigEntries: k.topicConfig}
	require.NoError(t, k.admin.CreateTopic(topic, detail, false))
	for partition := range k.Partitions {
		await.Value(t, nil, func() error {
			_, err := k.client.GetOffset(topic, partition, sarama.OffsetNewest)
			return err
		})
	}
	t.Cleanup(func() {
		_ = k.admin.DeleteTopic(topic)
		_ = k.admin.DeleteConsumerGroup(topic)
	})
}

func (k *kafkaBroker) Publisher(t *testing.T) message.Publisher {
	t.Helper()
	publisher, err := kafka.NewPublisher(kafka.PublisherConfig{
		Brokers: k.brokers, OverwriteSaramaConfig: k.config(),
		Marshaler: kafka.NewWithPartitioningMarshaler(func(_ string, msg *message.Message) (string, error) { return msg.UUID, nil }),
	}, watermill.NopLogger{})
	require.NoError(t, err)
	return publisher
}

func (k *kafkaBroker) Subscriber(t *testing.T, topic string) message.Subscriber {
	t.Helper()
	config := kafka.SubscriberConfig{
		Brokers: k.brokers, Unmarshaler: kafka.DefaultMarshaler{}, ConsumerGroup: topic, OverwriteSaramaConfig: k.config(),
		NackResendSleep: 10 * time.Millisecond, ReconnectRetrySleep: 100 * time.Millisecond,
	}
	if k.atOnce > 0 {
		subscriber, err := kafkamessage.Parallel(config, k.atOnce, watermill.NopLogger{})
		require.NoError(t, err)
		return subscriber
	}
	subscriber, err := kafka.NewSubscriber(config, watermill.NopLogger{})
	require.NoError(t, err)
	return subscriber
}

// Unacked returns the lag of the group.
func (k *kafkaBroker) Unacked(t *testing.T, topic string) int {
	t.Helper()
	require.NoError(t, k.client.RefreshMetadata(topic))
	partitions, err := k.client.Partitions(topic)
	require.NoError(t, err)
	committed, err := k.admin.ListConsumerGroupOffsets(topic, map[string][]int32{topic: partitions})
	require.NoError(t, err)
	var lag int64
	for _, partition := range partitions {
		end, err := k.client.GetOffset(topic, partition, sarama.OffsetNewest)
		require.NoError(t, err)
		lag += end
		if block := committed.GetBlock(topic, partition); block != nil { // or the group's coordinator is starting
			lag -= max(0, block.Offset) // -1 means none
		}
	}
	return int(lag)
}
