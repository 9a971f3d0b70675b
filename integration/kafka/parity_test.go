package kafka_test

import (
	"strings"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/brokers"
	"github.com/watermill-idempotency/idempotency/integration/internal/paritytest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
	"github.com/watermill-idempotency/idempotency/kafkamessage"
)

func TestNeverWorseThanWatermill(t *testing.T) {
	t.Parallel()
	paritytest.NeverWorseThanWatermill(t, compared)
}

func TestWatermillSuite(t *testing.T) { paritytest.WatermillSuite(t, compared) }

var compared = paritytest.Broker{
	HasPartitions: true,
	Restarts:      2,
	Watermills: func(t *testing.T, c paritytest.Client) (paritytest.Subscriber, error) {
		s, err := kafka.NewSubscriber(kafkaConfig(t, c), nil)
		return brokers.AwaitingLeaders(s), err
	},
	Ours: func(t *testing.T, c paritytest.Client) (paritytest.Subscriber, error) {
		s, err := kafkamessage.Parallel(kafkaConfig(t, c), paritytest.AtOnce, c.Log)
		return brokers.AwaitingLeaders(s), err
	},
	Publisher: func(t *testing.T) message.Publisher {
		config := saramaConfig()
		// A topic that the publisher creates has no leader at first.
		config.Metadata.Retry.Max, config.Producer.Retry.Max = 200, 500
		publisher, err := kafka.NewPublisher(kafka.PublisherConfig{
			Brokers: kafkaAddresses(t), Marshaler: kafkaMarshaler{}, OverwriteSaramaConfig: config,
		}, nil)
		require.NoError(t, err)
		return publisher
	},
	Remove: func(t *testing.T, topic, _ string) {
		admin, err := sarama.NewClusterAdmin(kafkaAddresses(t), saramaConfig())
		require.NoError(t, err)
		// Another group of the topic may have deleted it.
		_ = admin.DeleteTopic(topic)
		require.NoError(t, admin.Close())
	},
}

func kafkaAddresses(t *testing.T) []string {
	t.Helper()
	return strings.Split(servers.Address(t, servers.Kafka), ",")
}

func kafkaConfig(t *testing.T, c paritytest.Client) kafka.SubscriberConfig {
	t.Helper()
	config := saramaConfig()
	config.Net.Proxy.Enable, config.Net.Proxy.Dialer = true, c.Network
	return kafka.SubscriberConfig{
		Brokers: kafkaAddresses(t), ConsumerGroup: c.Group, Unmarshaler: kafkaMarshaler{c.Decode}, OverwriteSaramaConfig: config,
		InitializeTopicDetails: &sarama.TopicDetail{NumPartitions: paritytest.Partitions, ReplicationFactor: 1},
	}
}

func saramaConfig() *sarama.Config {
	config := kafka.DefaultSaramaSubscriberConfig()
	config.Version = sarama.V2_1_0_0
	config.Consumer.Offsets.Initial = sarama.OffsetOldest
	config.Consumer.Offsets.AutoCommit.Interval = 100 * time.Millisecond
	config.Consumer.Group.Session.Timeout = 4 * time.Second
	config.Consumer.Group.Heartbeat.Interval = 300 * time.Millisecond
	config.Consumer.Group.Rebalance.Retry.Backoff = 200 * time.Millisecond
	config.Producer.Partitioner = sarama.NewManualPartitioner
	config.Producer.Return.Successes = true
	return config
}

type kafkaMarshaler struct{ decode func(*message.Message) error }

func (kafkaMarshaler) Marshal(topic string, msg *message.Message) (*sarama.ProducerMessage, error) {
	record, err := kafka.DefaultMarshaler{}.Marshal(topic, msg)
	if err != nil {
		return nil, err
	}
	key := paritytest.KeyOf(msg)
	record.Key, record.Partition = sarama.StringEncoder(key), int32(key[len(key)-1]%paritytest.Partitions)
	return record, nil
}

func (m kafkaMarshaler) Unmarshal(record *sarama.ConsumerMessage) (*message.Message, error) {
	msg, err := kafka.DefaultMarshaler{}.Unmarshal(record)
	if err == nil {
		err = m.decode(msg)
	}
	if err != nil {
		return nil, err
	}
	return msg, nil
}
