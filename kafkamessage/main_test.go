package kafkamessage_test

import (
	"fmt"
	"os"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/watermill-idempotency/idempotency/kafkamessage"
)

// TestMain gives goroutines ten seconds to end, because goleak alone waits less than half a second.
func TestMain(m *testing.M) {
	if m.Run() != 0 {
		return
	}
	for began := time.Now(); ; {
		err := goleak.Find(goleak.IgnoreTopFunction("github.com/rcrowley/go-metrics.(*meterArbiter).tick"))
		if err == nil {
			return
		}
		if time.Since(began) > 10*time.Second {
			fmt.Fprintln(os.Stderr, err)
			os.Exit(1)
		}
	}
}

// patience is how long a test waits for something that must happen. Only a test that fails waits that long.
const patience = 2 * time.Minute

// topic is a topic with a consumer group of the same name. Change config before the clients are made.
type topic struct {
	*testing.T
	name    string
	brokers []string
	config  *sarama.Config
	admin   sarama.ClusterAdmin
	logger  *watermill.CaptureLoggerAdapter
}

func newTopic(t *testing.T, partitions int32) *topic {
	t.Helper()
	brokers := addresses(t, "IDEMPOTENCY_KAFKA_BROKERS")
	config := kafka.DefaultSaramaSubscriberConfig()
	config.Version = sarama.V2_1_0_0
	config.Metadata.AllowAutoTopicCreation = false
	config.Consumer.Offsets.Initial = sarama.OffsetOldest
	config.Consumer.Offsets.AutoCommit.Interval = 100 * time.Millisecond
	config.Consumer.Group.Heartbeat.Interval = 200 * time.Millisecond
	config.Producer.Return.Successes = true
	config.Producer.Idempotent, config.Producer.RequiredAcks, config.Net.MaxOpenRequests = true, sarama.WaitForAll, 1 // keeps the order
	// The default timeouts are too short for a busy machine. With 3 seconds, Kafka reports a failure and creates the topic anyway.
	config.Admin.Timeout, config.Producer.Timeout, config.Net.ReadTimeout = patience, patience, patience
	config.Consumer.Group.Session.Timeout = patience / 2
	// A refresh would end the session if it came while a test recreates its topic.
	config.Metadata.RefreshFrequency = time.Hour
	unchanged := *config
	admin, err := sarama.NewClusterAdmin(brokers, &unchanged)
	require.NoError(t, err)
	topic := &topic{T: t, name: "kafkamessage-" + watermill.NewShortUUID(), brokers: brokers, config: config, admin: admin, logger: watermill.NewCaptureLogger()}
	topic.create(partitions)
	t.Cleanup(func() {
		if t.Failed() {
			t.Logf("the subscribers logged: %+v", topic.logger.Captured())
		}
		require.NoError(t, admin.DeleteTopic(topic.name))
		require.NoError(t, admin.Close())
	})
	return topic
}

// hasFailed is set once a test has failed for lack of a server.
var hasFailed atomic.Bool

// addresses skips the test under -short. If the variable isn't set, the first test fails and the
// others are skipped.
func addresses(t *testing.T, variable string) []string {
	t.Helper()
	if testing.Short() {
		t.Skip("needs Kafka: not run with -short")
	}

	if list := os.Getenv(variable); list != "" {
		return strings.Split(list, ",")
	}

	if hasFailed.Swap(true) {
		t.Skipf("%s is not set", variable)
	}
	t.Fatalf(`%s is not set; run "make test-all PARTS=kafka", or add -short to skip the tests that need Kafka`, variable)
	return nil
}

// create returns when the topic can be used.
func (t *topic) create(partitions int32) {
	t.Helper()
	require.NoError(t, t.admin.CreateTopic(t.name, &sarama.TopicDetail{NumPartitions: partitions, ReplicationFactor: 1}, false))
	t.awaitNew(0, partitions)
}

// awaitNew waits until the broker serves the group and a range of new partitions. They must be empty, because a busy broker serves
// a deleted topic for a while, and then deletes the events that it has accepted.
func (t *topic) awaitNew(from, to int32) {
	t.Helper()
	client, err := sarama.NewClient(t.brokers, t.config)
	require.NoError(t, err)
	defer func() { require.NoError(t, client.Close()) }()
	await(t.T, func() bool {
		for partition := from; partition < to; partition++ {
			if end, err := client.GetOffset(t.name, partition, sarama.OffsetNewest); err != nil || end != 0 {
				return false
			}
		}
		// A new broker names a coordinator before it has loaded its offsets.
		_, err := t.admin.ListConsumerGroupOffsets(t.name, map[string][]int32{t.name: {0}})
		return err == nil
	}, "Kafka does not serve the topic")
}

// publish publishes events such as "a1", whose key is "a". Those such as "1" have no key.
func (t *topic) publish(ids ...string) {
	t.Helper()
	producer, err := sarama.NewSyncProducer(t.brokers, t.config)
	require.NoError(t, err)
	defer func() { require.NoError(t, producer.Close()) }()
	var events []*sarama.ProducerMessage
	for _, id := range ids {
		event := &sarama.ProducerMessage{Topic: t.name, Headers: []sarama.RecordHeader{{Key: []byte(kafka.UUIDHeaderKey), Value: []byte(id)}}}
		if key := keyOf(id); key != "" {
			event.Key = sarama.StringEncoder(key)
		}
		events = append(events, event)
	}
	require.NoError(t, producer.SendMessages(events))
}

func keyOf(id string) string { return strings.TrimRight(id, "0123456789") }

// series returns IDs with the numbers from 1 to n for each key.
func series(n int, keys ...string) (ids []string) {
	for i := range n {
		for _, key := range keys {
			ids = append(ids, key+strconv.Itoa(i+1))
		}
	}
	return ids
}

// subscriber returns a subscriber of all topics, which the test closes.
func (t *topic) subscriber(n int, change ...func(*kafka.SubscriberConfig)) *kafkamessage.Subscriber {
	t.Helper()
	config := kafka.SubscriberConfig{
		Brokers: t.brokers, Unmarshaler: kafka.DefaultMarshaler{}, ConsumerGroup: t.name, OverwriteSaramaConfig: t.config,
		NackResendSleep: 10 * time.Millisecond,
	}
	for _, change := range change {
		change(&config)
	}
	subscriber, err := kafkamessage.Parallel(config, n, t.logger)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, subscriber.Close()) })
	return subscriber
}

func (t *topic) subscribe(subscriber message.Subscriber) <-chan *message.Message {
	t.Helper()
	messages, err := subscriber.Subscribe(t.Context(), t.name)
	require.NoError(t, err)
	return messages
}

// committed returns the offset of partition 0.
func (t *topic) committed() int64 {
	t.Helper()
	return t.lastCommit().Offset
}

func (t *topic) lastCommit() *sarama.OffsetFetchResponseBlock {
	t.Helper()
	offsets, err := t.admin.ListConsumerGroupOffsets(t.name, map[string][]int32{t.name: {0}})
	require.NoError(t, err)
	return offsets.GetBlock(t.name, 0)
}

func (t *topic) awaitCommitted(offset int64) {
	t.Helper()
	await(t.T, func() bool { return t.committed() == offset }, "the offset is not %d", offset)
}

// logged returns the errors that contain the text. The subscribers must be closed.
func (t *topic) logged(text string) (found []watermill.CapturedMessage) {
	for _, line := range t.logger.Captured()[watermill.ErrorLogLevel] {
		require.Error(t, line.Err, "Watermill's loggers would print <nil> after %q", line.Msg)
		if strings.Contains(fmt.Sprint(line.Msg, line.Err), text) {
			found = append(found, line)
		}
	}
	return found
}

// commit commits for partition 0, as a tool does.
func (t *topic) commit(offset int64, metadata string) {
	t.Helper()
	request := &sarama.OffsetCommitRequest{Version: 2, ConsumerGroup: t.name, ConsumerGroupGeneration: -1, RetentionTime: -1}
	request.AddBlock(t.name, 0, offset, 0, metadata)
	coordinator, err := t.admin.Coordinator(t.name)
	require.NoError(t, err)
	response, err := coordinator.CommitOffset(request)
	require.NoError(t, err)
	require.Equal(t, sarama.ErrNoError, response.Errors[t.name][0])
}

func await(t *testing.T, condition func() bool, msgAndArgs ...any) {
	t.Helper()
	for began := time.Now(); !condition(); <-time.After(20 * time.Millisecond) {
		require.Less(t, time.Since(began), patience, msgAndArgs...)
	}
}

func receive[T any](t *testing.T, from <-chan T) (value T) {
	t.Helper()
	select {
	case value = <-from:
	case <-time.After(patience):
		require.FailNow(t, "nothing came")
	}
	return value
}

// take acks the next messages and returns their IDs.
func take(t *testing.T, n int, from <-chan *message.Message) (ids []string) {
	t.Helper()
	for range n {
		msg := receive(t, from)
		ids = append(ids, msg.UUID)
		msg.Ack()
	}
	return ids
}
