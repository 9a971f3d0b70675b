package kafkamessage_test

import (
	"encoding/binary"
	"fmt"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/stretchr/testify/require"
)

// If b1 was a dead letter, it has no claim, and would take effect after b2.
func TestFinishedEventsBehindASlowOneDoNotReturn(t *testing.T) {
	t.Parallel()
	topic := newTopic(t, 1)
	topic.publish("a1", "b1", "b2", "a2")
	first := topic.subscriber(4)
	messages := topic.subscribe(first)
	for range 3 {
		if msg := receive(t, messages); msg.UUID != "a1" {
			msg.Ack()
		}
	}
	require.NoError(t, first.Close())

	require.Equal(t, []string{"a1", "a2"}, take(t, 2, topic.subscribe(topic.subscriber(1))))
	topic.awaitCommitted(4)
}

func TestOffsetsOfOtherProgramsAreFollowed(t *testing.T) {
	t.Parallel()
	for name, metadata := range map[string]string{"OlderVersion": "", "Tool": "reset by hand", "Mirror": "kafkamessage1 cluster topic 1 Ag"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			topic := newTopic(t, 1)
			topic.publish(series(4, "a")...)
			topic.commit(1, metadata)

			require.Equal(t, []string{"a2", "a3", "a4"}, take(t, 3, topic.subscribe(topic.subscriber(1))))
		})
	}
}

func TestAnOffsetBeyondTheEndIsReset(t *testing.T) {
	t.Parallel()
	topic := newTopic(t, 1)
	topic.publish("a1")
	topic.commit(50, "")

	require.Equal(t, []string{"a1"}, take(t, 1, topic.subscribe(topic.subscriber(1))))
	topic.awaitCommitted(1)
}

// The old offset is valid in the new topic, so only the topic's ID shows the change.
func TestALongerRecreatedTopicIsReadFromItsBeginning(t *testing.T) {
	t.Parallel()
	topic := newTopic(t, 1)
	topic.publish(series(50, "a")...)
	subscriber := topic.subscriber(1)
	messages := topic.subscribe(subscriber)
	take(t, 1, messages)
	running := receive(t, messages) // keeps Sarama from fetching
	topic.awaitCommitted(1)

	require.NoError(t, topic.admin.DeleteTopic(topic.name))
	topic.create(1)
	topic.publish(series(60, "b")...)

	require.Equal(t, series(60, "b"), take(t, 60, messages))
	running.Ack()
	require.NoError(t, subscriber.Close())
	require.Len(t, topic.logged("deleted and recreated"), 1)
}

func TestTheTopicIsWatchedAfterAFailedLookup(t *testing.T) {
	t.Parallel()
	topic := newTopic(t, 1)
	topic.publish(series(50, "a")...)
	config, network := *topic.config, &withoutTopicIDs{}
	config.Net.Proxy.Enable, config.Net.Proxy.Dialer = true, network
	messages := topic.subscribe(topic.subscriber(1, func(c *kafka.SubscriberConfig) { c.OverwriteSaramaConfig = &config }))
	receive(t, messages) // keeps Sarama from fetching
	require.Contains(t, fmt.Sprint(topic.logger.Captured()), "can't read the topic's ID")

	require.NoError(t, topic.admin.DeleteTopic(topic.name))
	topic.create(1)
	topic.publish(series(60, "b")...)
	network.isRepaired.Store(true)

	require.Equal(t, series(60, "b"), take(t, 60, messages))
}

// withoutTopicIDs is a network that fails the requests for topic IDs until it is repaired.
type withoutTopicIDs struct{ isRepaired atomic.Bool }

func (n *withoutTopicIDs) Dial(network, address string) (net.Conn, error) {
	conn, err := net.Dial(network, address)
	if err != nil || n.isRepaired.Load() {
		return conn, err
	}
	return connWithoutTopicIDs{conn}, nil
}

type connWithoutTopicIDs struct{ net.Conn }

func (c connWithoutTopicIDs) Write(request []byte) (int, error) {
	const (
		metadataAPI         = 3
		firstVersionWithIDs = 10
	)
	api := binary.BigEndian.Uint16(request[4:])
	version := binary.BigEndian.Uint16(request[6:])
	if api == metadataAPI && version >= firstVersionWithIDs {
		return 0, net.ErrClosed
	}
	return c.Conn.Write(request)
}

// A consumer can commit after its topic was recreated.
func TestAnOffsetOfADeletedTopicIsIgnored(t *testing.T) {
	t.Parallel()
	old, topic := newTopic(t, 1), newTopic(t, 1)
	old.publish("a1")
	take(t, 1, old.subscribe(old.subscriber(1)))
	old.awaitCommitted(1)
	topic.publish("b1", "b2")
	topic.commit(1, old.lastCommit().Metadata)

	require.Equal(t, "b1", receive(t, topic.subscribe(topic.subscriber(1))).UUID)
}

func TestTheLagReachesZeroAfterTransactions(t *testing.T) {
	t.Parallel()
	topic := newTopic(t, 1)
	config := *topic.config
	config.Producer.Transaction.ID, config.Producer.Transaction.Retry.Backoff = topic.name, 500*time.Millisecond
	config.Producer.Compression = sarama.CompressionZSTD
	producer, err := sarama.NewSyncProducer(topic.brokers, &config)
	require.NoError(t, err)
	defer func() { require.NoError(t, producer.Close()) }()
	transact := func(id string, end func() error) {
		require.NoError(t, producer.BeginTxn())
		_, _, err := producer.SendMessage(&sarama.ProducerMessage{
			Topic: topic.name, Headers: []sarama.RecordHeader{{Key: []byte(kafka.UUIDHeaderKey), Value: []byte(id)}},
		})
		require.NoError(t, err)
		require.NoError(t, end())
	}
	transact("1", producer.AbortTxn)
	transact("2", producer.CommitTxn)
	transact("3", producer.AbortTxn)
	arrive := make(gate, 1)
	topic.config.Consumer.Interceptors = []sarama.ConsumerInterceptor{arrive}
	defer close(arrive)

	messages := topic.subscribe(topic.subscriber(4))

	topic.awaitCommitted(2) // stops before the event that is on its way
	arrive <- struct{}{}
	require.Equal(t, []string{"2"}, take(t, 1, messages))
	topic.awaitCommitted(6)
}

// gate holds events inside Sarama.
type gate chan struct{}

func (g gate) OnConsume(*sarama.ConsumerMessage) { <-g }

func TestNewPartitionsAreRead(t *testing.T) {
	t.Parallel()
	topic := newTopic(t, 1)
	config := *topic.config
	config.Metadata.RefreshFrequency = 500 * time.Millisecond
	topic.publish("a1")
	messages := topic.subscribe(topic.subscriber(4, func(c *kafka.SubscriberConfig) { c.OverwriteSaramaConfig = &config }))
	take(t, 1, messages)

	require.NoError(t, topic.admin.CreatePartitions(topic.name, 2, nil, false))
	topic.awaitNew(1, 2)
	topic.publish("a2", "b1")

	require.ElementsMatch(t, []string{"a2", "b1"}, take(t, 2, messages))
}
