package kafkamessage_test

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/contract"
	"github.com/watermill-idempotency/idempotency/kafkamessage"
)

func (t *topic) history(ctx context.Context, change ...func(*kafka.SubscriberConfig)) iter.Seq2[*message.Message, error] {
	config := kafka.SubscriberConfig{Brokers: t.brokers, ConsumerGroup: t.name, OverwriteSaramaConfig: new(*t.config)}
	for _, change := range change {
		change(&config)
	}
	return kafkamessage.History(config)(ctx, t.name)
}

// withSmallFetches makes a history fetch one batch at a time, through the network if there is one.
func withSmallFetches(network interface {
	Dial(kind, address string) (net.Conn, error)
},
) func(*kafka.SubscriberConfig) {
	return func(c *kafka.SubscriberConfig) {
		config := c.OverwriteSaramaConfig
		config.Consumer.Fetch.Default, config.Consumer.Retry.Backoff, config.Metadata.Retry.Max = 1, time.Millisecond, 0
		config.Net.Proxy.Enable, config.Net.Proxy.Dialer = network != nil, network
	}
}

func wholeTopic(ctx context.Context) context.Context {
	return context.WithValue(ctx, contract.WholeTopicKey{}, true)
}

// collect returns the IDs up to the first error. It calls afterFirst between the first two messages.
func collect(history iter.Seq2[*message.Message, error], afterFirst ...func()) (ids []string, _ error) {
	for msg, err := range history {
		if err != nil {
			return ids, err
		}
		if ids = append(ids, msg.UUID); len(ids) == 1 && afterFirst != nil {
			afterFirst[0]()
		}
	}
	return ids, nil
}

func requireHistory(t *testing.T, want []string, history iter.Seq2[*message.Message, error], afterFirst ...func()) {
	t.Helper()
	ids, err := collect(history, afterFirst...)
	require.NoError(t, err)
	require.Equal(t, want, ids)
}

// producer returns a producer that takes each record's partition as given.
func (t *topic) producer(transactionID string) sarama.SyncProducer {
	t.Helper()
	config := *t.config
	config.Producer.Partitioner, config.Producer.Compression = sarama.NewManualPartitioner, sarama.CompressionZSTD
	config.Producer.Transaction.ID, config.Producer.Transaction.Retry.Backoff = transactionID, 200*time.Millisecond
	producer, err := sarama.NewSyncProducer(t.brokers, &config)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, producer.Close()) })
	return producer
}

func (t *topic) record(id string, partition int32, timestamp time.Time) *sarama.ProducerMessage {
	headers := []sarama.RecordHeader{{Key: []byte(kafka.UUIDHeaderKey), Value: []byte(id)}}
	return &sarama.ProducerMessage{Topic: t.name, Partition: partition, Timestamp: timestamp, Headers: headers}
}

// publishBatches gives each event a batch of its own.
func (t *topic) publishBatches(ids ...string) {
	t.Helper()
	for _, id := range ids {
		t.publish(id)
	}
}

func TestHistoryMergesPartitionsByTime(t *testing.T) {
	t.Parallel()
	topic, now := newTopic(t, 4), time.Now()
	at := func(second time.Duration) time.Time { return now.Add(second * time.Second) }
	producer := topic.producer("")
	require.NoError(t, producer.SendMessages([]*sarama.ProducerMessage{
		topic.record("c1", 2, at(1)), topic.record("c2", 2, at(2)),
		topic.record("b1", 1, at(2)), topic.record("b2", 1, at(0)), topic.record("b3", 1, at(5)),
		topic.record("a1", 0, at(2)), topic.record("a2", 0, at(4)),
	}))

	requireHistory(t, strings.Fields("c1 a1 b1 b2 c2 a2 b3"), topic.history(t.Context()), func() {
		require.NoError(t, producer.SendMessages([]*sarama.ProducerMessage{topic.record("late", 0, at(9))}))
	})

	groups, err := topic.admin.ListConsumerGroups()
	require.NoError(t, err)
	require.NotContains(t, groups, topic.name)
}

func TestHistoryHidesAbortedAndOpenTransactions(t *testing.T) {
	t.Parallel()
	topic := newTopic(t, 1)
	producer := topic.producer(topic.name)
	begin := func(id string) {
		require.NoError(t, producer.BeginTxn())
		require.NoError(t, producer.SendMessages([]*sarama.ProducerMessage{topic.record(id, 0, time.Now())}))
	}
	begin("aborted")
	topic.publish("1")
	require.NoError(t, producer.AbortTxn())
	begin("2")
	require.NoError(t, producer.CommitTxn())
	begin("aborted")
	require.NoError(t, producer.AbortTxn())
	begin("open")
	topic.publish("behind")

	requireHistory(t, []string{"1", "2"}, topic.history(t.Context()))
	requireHistory(t, []string{"1", "2"}, topic.history(t.Context(), withSmallFetches(nil)), func() {
		require.NoError(t, producer.CommitTxn())
	})
}

// Kafka's cleaner runs only every 15 seconds, so a mock serves the batches that it leaves behind.
func TestHistoryCrossesCompactedGaps(t *testing.T) {
	t.Parallel()
	block := func(offsets ...int64) *sarama.FetchResponse {
		response := &sarama.FetchResponse{Version: 10}
		response.SetLastStableOffset("orders", 0, 9)
		for _, offset := range offsets {
			response.AddRecordBatch("orders", 0, nil, nil, offset, 0, false)
		}
		return response
	}
	shortened := block(1)
	shortened.SetLastOffsetDelta("orders", 0, 3)
	mock := sarama.NewMockBroker(t, 1)
	defer mock.Close()
	mock.SetHandlerByMap(map[string]sarama.MockResponse{
		"MetadataRequest": sarama.NewMockMetadataResponse(t).SetBroker(mock.Addr(), 1).SetLeader("orders", 0, 1),
		"OffsetRequest":   sarama.NewMockOffsetResponse(t).SetOffset("orders", 0, sarama.OffsetOldest, 0),
		"FetchRequest":    sarama.NewMockSequence(shortened, shortened, block(), block(6), block()),
	})
	config := kafka.DefaultSaramaSubscriberConfig()
	config.Version, config.ApiVersionsRequest = sarama.V2_1_0_0, false
	history := kafkamessage.History(kafka.SubscriberConfig{Brokers: []string{mock.Addr()}, OverwriteSaramaConfig: config})

	var offsets []int64
	for msg, err := range history(t.Context(), "orders") {
		require.NoError(t, err)
		offset, _ := kafka.MessagePartitionOffsetFromCtx(msg.Context())
		offsets = append(offsets, offset)
	}

	require.Equal(t, []int64{1, 6}, offsets)
}

// picky can't decode the payloads "malformed" and "down".
type picky struct{ kafka.DefaultMarshaler }

func (p picky) Unmarshal(record *sarama.ConsumerMessage) (*message.Message, error) {
	switch string(record.Value) {
	case "malformed":
		return nil, kafkamessage.ErrMalformed
	case "down":
		return nil, &net.DNSError{Name: "registry"}
	default:
		record.Key = append([]byte("decoded-"), record.Key...)
		return p.DefaultMarshaler.Unmarshal(record)
	}
}

type stamp struct{}

func (stamp) OnConsume(record *sarama.ConsumerMessage) {
	record.Headers = append(record.Headers, &sarama.RecordHeader{Key: []byte("stamp"), Value: []byte("yes")})
}

func TestHistoryHasTheSubscribersMessages(t *testing.T) {
	t.Parallel()
	topic := newTopic(t, 1)
	topic.config.Consumer.Interceptors = []sarama.ConsumerInterceptor{stamp{}}
	header := func(name, value string) sarama.RecordHeader {
		return sarama.RecordHeader{Key: []byte(name), Value: []byte(value)}
	}
	require.NoError(t, topic.producer("").SendMessages([]*sarama.ProducerMessage{
		{Topic: topic.name, Key: sarama.StringEncoder("a"), Value: sarama.StringEncoder("good")},
		{Topic: topic.name, Value: sarama.StringEncoder("malformed"), Headers: []sarama.RecordHeader{header("id", "1")}},
		{Topic: topic.name, Headers: []sarama.RecordHeader{
			header("kafka_topic", topic.name), header("kafka_key", "b"),
			header("idempotency_unreadable", "bad"), header("kafka_unreadable.id", "2"),
		}},
		{Topic: topic.name, Value: sarama.StringEncoder("down")},
	}))
	describe := func(msg *message.Message) []any {
		ctx := msg.Context()
		return []any{
			msg.UUID, msg.Payload, msg.Metadata, ctx.Value(contract.PositionKey), ctx.Value(contract.KafkaKey{}),
			fmt.Sprint(kafka.MessagePartitionFromCtx(ctx)), fmt.Sprint(kafka.MessagePartitionOffsetFromCtx(ctx)),
			fmt.Sprint(kafka.MessageTimestampFromCtx(ctx)), fmt.Sprint(kafka.MessageKeyFromCtx(ctx)),
		}
	}
	bePicky := func(c *kafka.SubscriberConfig) { c.Unmarshaler = picky{} }
	live := topic.subscribe(topic.subscriber(1, bePicky))
	next, stop := iter.Pull2(topic.history(t.Context(), bePicky))
	defer stop()

	for range 3 {
		want := receive(t, live)
		msg, err, _ := next()
		require.NoError(t, err)
		require.Equal(t, describe(want), describe(msg))
		want.Ack()
	}

	_, err, _ := next()
	require.ErrorContains(t, err, "decode offset 3 of partition 0: lookup registry")
}

func TestHistoryTellsWhichEventsAreWaiting(t *testing.T) {
	t.Parallel()
	topic, other := newTopic(t, 1), newTopic(t, 1)
	topic.publish("a1", "b1", "a2", "b2")
	waiting := func(ctx context.Context, change ...func(*kafka.SubscriberConfig)) string {
		var values []string
		for msg, err := range topic.history(ctx, change...) {
			require.NoError(t, err)
			values = append(values, fmt.Sprint(msg.Context().Value(contract.WaitingKey{})))
		}
		return strings.Join(values, " ")
	}
	const unknown = "<nil> <nil> <nil> <nil>"
	whole := wholeTopic(t.Context())
	require.Equal(t, unknown, waiting(whole), "the group has no offset")

	subscriber := topic.subscriber(4)
	messages := topic.subscribe(subscriber)
	for range 4 {
		if msg := receive(t, messages); msg.UUID != "a2" {
			msg.Ack()
		}
	}
	require.NoError(t, subscriber.Close())
	require.Equal(t, "false false true false", waiting(whole))
	require.Equal(t, unknown, waiting(t.Context()))
	require.Equal(t, unknown, waiting(whole, func(c *kafka.SubscriberConfig) { c.ConsumerGroup = "" }))

	other.publish("a1")
	other.commit(2, topic.lastCommit().Metadata)
	for msg, err := range other.history(whole) {
		require.NoError(t, err)
		require.Equal(t, true, msg.Context().Value(contract.WaitingKey{}), "the offset belongs to another topic")
	}

	topic.commit(50, "")
	require.Equal(t, unknown, waiting(whole), "the offset is past the end")
}

func TestHistoryReportsDeletedRecords(t *testing.T) {
	t.Parallel()
	topic := newTopic(t, 1)
	topic.publishBatches("1", "2", "3")

	ids, err := collect(topic.history(t.Context(), withSmallFetches(nil)), func() {
		require.NoError(t, topic.admin.DeleteRecords(topic.name, map[int32]int64{0: 2}))
	})
	require.ErrorContains(t, err, "fetch offset 1 of partition 0: the record was deleted")
	require.Equal(t, []string{"1"}, ids)

	ids, err = collect(topic.history(wholeTopic(t.Context())))
	require.ErrorContains(t, err, "partition 0 starts at offset 2")
	require.Empty(t, ids)

	requireHistory(t, []string{"3"}, topic.history(t.Context()))
}

func TestHistoryReportsARecreatedTopic(t *testing.T) {
	t.Parallel()
	topic := newTopic(t, 1)
	topic.publishBatches("a1", "a2")

	_, err := collect(topic.history(t.Context(), withSmallFetches(nil)), func() {
		require.NoError(t, topic.admin.DeleteTopic(topic.name))
		topic.create(1)
		topic.publishBatches("b1", "b2")
	})

	require.ErrorContains(t, err, "deleted and recreated")
}

func TestHistoryCreatesNoTopic(t *testing.T) {
	t.Parallel()
	topic := newTopic(t, 1)
	requireHistory(t, nil, topic.history(t.Context()))

	_, err := collect(kafkamessage.History(kafka.SubscriberConfig{Brokers: topic.brokers})(t.Context(), topic.name+"-missing"))

	require.ErrorIs(t, err, sarama.ErrUnknownTopicOrPartition)
}

// hooked is a network that calls a function before each write.
type hooked func() error

func (h hooked) Dial(kind, address string) (net.Conn, error) {
	conn, err := net.Dial(kind, address)
	return hookedConn{conn, h}, err
}

type hookedConn struct {
	net.Conn
	beforeWrite hooked
}

func (c hookedConn) Write(b []byte) (int, error) {
	if err := c.beforeWrite(); err != nil {
		_ = c.Close()
		return 0, err
	}
	return c.Conn.Write(b)
}

func TestHistoryAndNetworkTrouble(t *testing.T) {
	t.Parallel()
	topic := newTopic(t, 1)
	topic.publishBatches("1", "2")
	errNoRoute := errors.New("no route")

	t.Run("BrokenConnection", func(t *testing.T) {
		t.Parallel()
		failures := make(chan error, 1)
		network := hooked(func() error {
			select {
			case err := <-failures:
				return err
			default:
				return nil
			}
		})
		requireHistory(t, []string{"1", "2"}, topic.history(t.Context(), withSmallFetches(network)), func() { failures <- errNoRoute })
		require.Empty(t, failures)
	})

	t.Run("Outage", func(t *testing.T) {
		t.Parallel()
		network := &network{}
		_, err := collect(topic.history(t.Context(), withSmallFetches(network)), func() { network.err.Store(&errNoRoute) })
		require.ErrorContains(t, err, "fetch offset 1 of partition 0")
	})

	t.Run("CancelWhileKafkaHangs", func(t *testing.T) {
		t.Parallel()
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		hang := make(chan struct{}, 1)
		network := hooked(func() error {
			if len(hang) > 0 {
				cancel()
				<-t.Context().Done()
			}
			return nil
		})
		_, err := collect(topic.history(ctx, withSmallFetches(network)), func() { hang <- struct{}{} })
		require.ErrorIs(t, err, context.Canceled)
	})
}

func TestHistoryStopsEarly(t *testing.T) {
	t.Parallel()
	topic := newTopic(t, 1)
	topic.publish(series(10, "a")...)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()

	var first *message.Message
	for msg, err := range topic.history(ctx) {
		require.NoError(t, err)
		first = msg
		break
	}
	ids, err := collect(topic.history(ctx), cancel)

	require.ErrorIs(t, err, context.Canceled)
	require.Equal(t, []string{"a1"}, ids)
	require.ErrorIs(t, first.Context().Err(), context.Canceled)
}

// The records compress so well that one fetch has them all.
func TestHistoryLimitsItsMemory(t *testing.T) {
	t.Parallel()
	topic := newTopic(t, 1)
	var records []*sarama.ProducerMessage
	for _, kibibytes := range []int{40, 40, 40, 200, 40, 40} {
		records = append(records, &sarama.ProducerMessage{Topic: topic.name, Value: make(sarama.ByteEncoder, kibibytes<<10)})
	}
	require.NoError(t, topic.producer("").SendMessages(records))
	client, err := sarama.NewClient(topic.brokers, topic.config)
	require.NoError(t, err)
	defer func() { require.NoError(t, client.Close()) }()

	loads, err := kafkamessage.CursorLoads(t.Context(), client, topic.name, 100<<10)

	require.NoError(t, err)
	require.Equal(t, [][]int64{{0, 1}, {2}, {3}, {4, 5}}, loads)
}

func TestSubscribersHandAReplayTheirHistory(t *testing.T) {
	t.Parallel()
	topic := newTopic(t, 1)
	topic.publish("a1", "a2")
	topic.commit(1, "")
	publisher, perHandler := topic.pubSub(kafkamessage.Config{})
	replayed := make(<-chan *message.Message)
	var waiting []any
	ctx := context.WithValue(t.Context(), contract.ProtectedKey{}, contract.Protected{SubscriberID: topic.name})
	ctx = context.WithValue(ctx, contract.ReplayKey{}, func(history contract.History) <-chan *message.Message {
		for msg, err := range history(wholeTopic(t.Context()), topic.name) {
			require.NoError(t, err)
			waiting = append(waiting, msg.Context().Value(contract.WaitingKey{}))
		}
		return replayed
	})

	for _, subscriber := range []message.Subscriber{topic.subscriber(4), perHandler} {
		messages, err := subscriber.Subscribe(ctx, topic.name)
		require.NoError(t, err)
		require.Equal(t, replayed, messages)
	}

	require.Equal(t, []any{false, true, false, true}, waiting)
	require.ErrorContains(t, publisher.Publish(topic.name, message.NewMessageWithContext(ctx, "a3", nil)), "replay.IsRunning")
}
