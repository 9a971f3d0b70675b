package kafkamessage_test

import (
	"context"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/kafkamessage"
)

func TestParallelReportsAllMistakes(t *testing.T) {
	t.Parallel()
	config := kafka.SubscriberConfig{OverwriteSaramaConfig: kafka.DefaultSaramaSubscriberConfig()}

	_, err := kafkamessage.Parallel(config, 0, nil)

	for _, mistake := range []string{"must be at least 1", "ConsumerGroup must be set", "OffsetNewest can lose events", "#commit-the-offsets-first", "missing brokers"} {
		require.ErrorContains(t, err, mistake)
	}
}

func TestParallelLeavesTheConfigurationAlone(t *testing.T) {
	t.Parallel()
	own := kafka.DefaultSaramaSubscriberConfig()
	own.Consumer.Offsets.Initial = sarama.OffsetOldest
	own.Consumer.Offsets.AutoCommit.Enable = false

	_, err := kafkamessage.Parallel(kafka.SubscriberConfig{
		Brokers: []string{"localhost"}, Unmarshaler: kafka.DefaultMarshaler{}, ConsumerGroup: "shipping", OverwriteSaramaConfig: own,
	}, 1, nil)

	require.NoError(t, err)
	require.Equal(t, sarama.ReadUncommitted, own.Consumer.IsolationLevel)
	require.False(t, own.Consumer.Offsets.AutoCommit.Enable)
}

func TestEventsWithTheSameKeyStayInOrder(t *testing.T) {
	t.Parallel()
	topic := newTopic(t, 1)
	topic.publish("a1", "a2", "b1", "b2", "a3")
	messages := topic.subscribe(topic.subscriber(3))

	a1, b1 := receive(t, messages), receive(t, messages)
	if a1.UUID == "b1" {
		a1, b1 = b1, a1
	}
	require.Equal(t, []string{"a1", "b1"}, []string{a1.UUID, b1.UUID})
	a1.Ack()
	require.Equal(t, []string{"a2", "a3"}, take(t, 2, messages))
	topic.awaitCommitted(2) // b1 is not finished
	b1.Ack()
	require.Equal(t, []string{"b2"}, take(t, 1, messages))
	topic.awaitCommitted(5)
}

// Nobody knows whether their order matters.
func TestEventsWithoutAKeyStayInOrder(t *testing.T) {
	t.Parallel()
	topic := newTopic(t, 1)
	topic.publish("1", "2", "a1", "3")
	messages := topic.subscribe(topic.subscriber(4))

	first, second := receive(t, messages), receive(t, messages)
	require.ElementsMatch(t, []string{"1", "a1"}, []string{first.UUID, second.UUID})
	first.Ack()
	second.Ack()
	require.Equal(t, []string{"2", "3"}, take(t, 2, messages))
}

// The producer is somebody else's.
func TestAnUnmarshalerCanSetKeys(t *testing.T) {
	t.Parallel()
	topic := newTopic(t, 1)
	topic.publish("1", "2", "3")
	messages := topic.subscribe(topic.subscriber(3, func(c *kafka.SubscriberConfig) { c.Unmarshaler = keyByUUID{} }))

	var ids []string
	for range 3 {
		msg := receive(t, messages)
		key, _ := kafka.MessageKeyFromCtx(msg.Context())
		require.Equal(t, msg.UUID, string(key))
		ids = append(ids, msg.UUID)
	}
	require.ElementsMatch(t, []string{"1", "2", "3"}, ids)
}

type keyByUUID struct{ kafka.DefaultMarshaler }

func (m keyByUUID) Unmarshal(event *sarama.ConsumerMessage) (*message.Message, error) {
	msg, err := m.DefaultMarshaler.Unmarshal(event)
	event.Key = []byte(msg.UUID)
	return msg, err
}

func TestOneAtATimeKeepsTheOrderOfThePartition(t *testing.T) {
	t.Parallel()
	topic := newTopic(t, 1)
	topic.publish("a1", "b1", "2", "c1")
	messages := topic.subscribe(topic.subscriber(1))

	for range 3 {
		msg := receive(t, messages)
		require.Equal(t, "a1", msg.UUID)
		msg.Nack()
	}

	require.Equal(t, []string{"a1", "b1", "2", "c1"}, take(t, 4, messages))
}

// As with watermill-kafka, a slow handler does not hold up other partitions.
func TestOneAtATimeIsOneOfEachPartition(t *testing.T) {
	t.Parallel()
	topic := newTopic(t, 4)
	topic.publish(series(1, "a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "k", "l", "m", "n", "o", "p")...)
	messages := topic.subscribe(topic.subscriber(1))

	partitions := make(map[int32]bool)
	for range 4 {
		partition, _ := kafka.MessagePartitionFromCtx(receive(t, messages).Context())
		partitions[partition] = true
	}
	require.Len(t, partitions, 4)
}

func TestFunctionsOfWatermillKafkaFindTheEvent(t *testing.T) {
	t.Parallel()
	topic := newTopic(t, 1)
	before := time.Now().Truncate(time.Millisecond)
	topic.publish("a1", "b1")
	subscriber := topic.subscriber(1)
	type mine struct{}
	messages, err := subscriber.Subscribe(context.WithValue(t.Context(), mine{}, "value"), topic.name)
	require.NoError(t, err)
	take(t, 1, messages)

	ctx := receive(t, messages).Context()

	key, hasKey := kafka.MessageKeyFromCtx(ctx)
	partition, hasPartition := kafka.MessagePartitionFromCtx(ctx)
	offset, hasOffset := kafka.MessagePartitionOffsetFromCtx(ctx)
	timestamp, hasTimestamp := kafka.MessageTimestampFromCtx(ctx)
	require.Equal(t, []bool{true, true, true, true}, []bool{hasKey, hasPartition, hasOffset, hasTimestamp})
	require.Equal(t, "b", string(key))
	require.Zero(t, partition)
	require.Equal(t, int64(1), offset)
	require.WithinRange(t, timestamp, before, time.Now())
	require.Equal(t, "value", ctx.Value(mine{}))
}

func TestTopicsCanBeCreatedAndMeasured(t *testing.T) {
	t.Parallel()
	topic := newTopic(t, 1)
	require.NoError(t, topic.admin.DeleteTopic(topic.name))
	subscriber := topic.subscriber(1, func(c *kafka.SubscriberConfig) {
		c.InitializeTopicDetails = &sarama.TopicDetail{NumPartitions: 3, ReplicationFactor: 1}
	})

	require.NoError(t, subscriber.SubscribeInitialize(topic.name))

	topic.awaitNew(0, 3)
	offsets, err := subscriber.PartitionOffset(topic.name)
	require.NoError(t, err)
	require.Len(t, offsets, 3)
}

// Nothing stays behind when the subscriber closes, which TestMain checks.
func TestTracing(t *testing.T) {
	t.Parallel()
	topic := newTopic(t, 1)
	topic.publish(series(500, "a", "b")...)
	subscriber := topic.subscriber(4, func(c *kafka.SubscriberConfig) { c.Tracer = kafka.NewOTELSaramaTracer() })
	take(t, 100, topic.subscribe(subscriber))
	require.NoError(t, subscriber.Close())
}

// TestCloseCommitsWhatFinishesSoon covers handlers that are still running.
func TestCloseCommitsWhatHasFinished(t *testing.T) {
	t.Parallel()
	topic := newTopic(t, 1)
	topic.config.Consumer.Offsets.AutoCommit.Interval = time.Hour
	topic.publish("a1", "b1")
	subscriber := topic.subscriber(2)
	messages := topic.subscribe(subscriber)
	take(t, 2, messages)

	require.NoError(t, subscriber.Close())

	require.Equal(t, int64(2), topic.committed())
	_, isOpen := <-messages
	require.False(t, isOpen)
	_, err := subscriber.Subscribe(t.Context(), topic.name)
	require.ErrorContains(t, err, "closed")
}
