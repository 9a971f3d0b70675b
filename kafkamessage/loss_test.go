package kafkamessage_test

import (
	"testing"

	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/stretchr/testify/require"
)

// A topic is deleted and created again while a handler runs. Its ack commits an offset of the old topic, and a restart must not
// begin there.
func TestARecreatedTopicIsReadFromItsBeginning(t *testing.T) {
	t.Parallel()
	topic := newTopic(t, 1)
	topic.publish(series(50, "a")...)
	first := topic.subscriber(4)
	messages := topic.subscribe(first)
	take(t, 49, messages)
	last := receive(t, messages)
	topic.awaitCommitted(49)

	require.NoError(t, topic.admin.DeleteTopic(topic.name))
	topic.create(1)
	last.Ack()
	topic.publish(series(10, "b")...)
	require.Equal(t, series(10, "b"), take(t, 10, messages))
	require.NoError(t, first.Close())
	topic.publish(series(90, "c")...)

	require.Equal(t, series(90, "c"), take(t, 90, topic.subscribe(topic.subscriber(4))))
}

// With OffsetNewest, which is the default of watermill-kafka, the next consumer would begin behind them.
func TestANewGroupLosesNoEvent(t *testing.T) {
	t.Parallel()
	topic := newTopic(t, 1)
	topic.publish("a1")
	useDefaults := func(c *kafka.SubscriberConfig) { c.OverwriteSaramaConfig = nil }
	first := topic.subscriber(4, useDefaults)
	require.Equal(t, "a1", receive(t, topic.subscribe(first)).UUID) // not acked
	topic.publish("b1")
	require.NoError(t, first.Close())

	require.ElementsMatch(t, []string{"a1", "b1"}, take(t, 2, topic.subscribe(topic.subscriber(4, useDefaults))))
}

// The topic's retention deletes an event that fails. The next consumer begins with the oldest one that is left.
func TestRetentionPassesAFailingEvent(t *testing.T) {
	t.Parallel()
	topic := newTopic(t, 1)
	topic.publish(series(20, "a")...)
	first := topic.subscriber(1)
	messages := topic.subscribe(first)
	take(t, 5, messages)
	topic.awaitCommitted(5)
	receive(t, messages).Nack()

	require.NoError(t, topic.admin.DeleteRecords(topic.name, map[int32]int64{0: 10}))
	require.NoError(t, first.Close())

	second := topic.subscriber(1)
	require.Equal(t, series(20, "a")[10:], take(t, 10, topic.subscribe(second)))
	topic.awaitCommitted(20)
	require.NoError(t, second.Close())
	lines := topic.logged("Kafka deleted events")
	require.Len(t, lines, 1)
	require.Equal(t, int64(5), lines[0].Fields["events"])
}

// As many events fail as the handler may get at once.
func TestFailingEventsDoNotStopThePartition(t *testing.T) {
	t.Parallel()
	topic := newTopic(t, 1)
	topic.publish("a1", "b1", "c1", "d1", "e1", "a2", "f1")
	messages := topic.subscribe(topic.subscriber(2))

	var others []string
	for len(others) < 2 {
		msg := receive(t, messages)
		if key := keyOf(msg.UUID); key < "e" {
			require.NotEqual(t, "a2", msg.UUID)
			msg.Nack()
			continue
		}
		others = append(others, msg.UUID)
		msg.Ack()
	}
	require.ElementsMatch(t, []string{"e1", "f1"}, others)
	require.Zero(t, topic.committed())
}
