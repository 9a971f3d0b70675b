package kafka_test

import (
	"context"
	"database/sql"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/shoptest"
	"github.com/watermill-idempotency/idempotency/internal/core/compat"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/outboxes"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/outbox"
)

// observed is a decorator that sees each call.
type observed struct {
	message.Publisher
	around func(msg *message.Message, publish func() error) error
}

func (o observed) Publish(topic string, msgs ...*message.Message) error {
	return o.around(msgs[0], func() error { return o.Publisher.Publish(topic, msgs...) })
}

// forwardBacklog stores msgs in an outbox whose ordering key is the payload's first word, and then starts it.
func forwardBacklog(t *testing.T, s *shoptest.Shop, to message.Publisher, msgs []*message.Message) {
	t.Helper()
	db := stdlib.OpenDBFromPool(s.Pool)
	t.Cleanup(func() { require.NoError(t, db.Close()) })
	byFirstWord := outbox.WithKey(func(_ string, msg *message.Message) string { return strings.Fields(string(msg.Payload))[0] })
	publisher, err := outbox.OpenPublisher(t.Context(), db, to, byFirstWord, outbox.WithLogger(watermill.NopLogger{}))
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, publisher.Shutdown()) })

	tx, err := db.BeginTx(t.Context(), nil)
	require.NoError(t, err)
	for _, msg := range msgs {
		msg.SetContext(outbox.InTx(t.Context(), tx))
	}
	require.NoError(t, publisher.Publish(s.Labels, msgs...))
	require.NoError(t, tx.Commit())
	publisher.Start(t.Context(), nil)
}

// keylessMarshaler gives every record a key, apart from that of the message "bad".
type keylessMarshaler struct{ kafka.DefaultMarshaler }

func (m keylessMarshaler) Marshal(topic string, msg *message.Message) (*sarama.ProducerMessage, error) {
	produced, err := m.DefaultMarshaler.Marshal(topic, msg)
	if err == nil && msg.UUID != "bad" {
		produced.Key = sarama.StringEncoder(msg.UUID)
	}
	return produced, err
}

func TestOutboxBlamesOnlyTheRejectedMessageOfABatch(t *testing.T) {
	t.Parallel()

	for name, test := range map[string]struct {
		topicConfig map[string]*string
		want        sarama.KError
	}{
		"TooLarge": {map[string]*string{"max.message.bytes": new("10000")}, sarama.ErrMessageSizeTooLarge},
		"Keyless":  {map[string]*string{"cleanup.policy": new("compact")}, sarama.ErrInvalidRecord},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			const keys, perKey = 40, 3
			s, k := setupKafka(t)
			k.topicConfig = test.topicConfig
			s.Labels += "_strict"
			s.Create(t, s.Labels)
			db := stdlib.OpenDBFromPool(s.Direct)
			t.Cleanup(func() { require.NoError(t, db.Close()) })
			boxes := outboxes.New(&tables.Tables{
				Dialect: tables.PostgreSQL{}, Schema: s.Schema + ".", Access: func(do func(*sql.DB) error) error { return do(db) },
			})

			// Waiting for a batch to fill makes sure that healthy messages are rejected too.
			config := k.config()
			config.Producer.Flush.Frequency = 5 * time.Millisecond
			broker, err := kafka.NewPublisher(
				kafka.PublisherConfig{Brokers: k.brokers, OverwriteSaramaConfig: config, Marshaler: keylessMarshaler{}}, watermill.NopLogger{})
			require.NoError(t, err)

			var badRejected, healthyRejected atomic.Int64
			counting := observed{broker, func(msg *message.Message, publish func() error) error {
				err := publish()
				if err != nil && msg.UUID == "bad" {
					badRejected.Add(1)
				} else if err != nil {
					healthyRejected.Add(1)
				}
				return err
			}}

			// The lowest number that has failed is reported, so the bad message comes behind the first of each key.
			var healthy []string
			var msgs []*message.Message
			for i := range keys * perKey {
				healthy = append(healthy, fmt.Sprintf("%02d %d", i%keys, i/keys))
				msgs = append(msgs, message.NewMessage(healthy[i], []byte(healthy[i]+strings.Repeat(" ", 2000))))
			}
			msgs = slices.Insert(msgs, keys, message.NewMessage("bad", []byte(strings.Repeat("x", 20000))))
			forwardBacklog(t, s, counting, msgs)

			isBlamed := func() bool {
				failure, _, err := boxes.Failure(t.Context(), "idempotency_outbox")
				require.NoError(t, err)
				if failure != nil {
					require.Contains(t, failure.Error, outboxes.ErrorPrefix("bad", s.Labels))
					require.Contains(t, failure.Error, test.want.Error())
				}
				return failure != nil
			}
			await.True(t, func() bool { return isBlamed() && s.Count(t, "select count(*) from idempotency_outbox") == 1 })
			before := badRejected.Load()
			await.True(t, func() bool { return isBlamed() && badRejected.Load() > before })
			require.Positive(t, healthyRejected.Load())

			require.Equal(t, len(healthy), s.Unacked(t, s.Labels))
			records, err := k.Subscriber(t, s.Labels).Subscribe(t.Context(), s.Labels)
			require.NoError(t, err)
			var arrived []string
			for range healthy {
				msg := await.Receive(t, records)
				msg.Ack()
				arrived = append(arrived, msg.UUID)
			}
			slices.SortStableFunc(arrived, func(a, b string) int { return strings.Compare(a[:2], b[:2]) })
			require.Equal(t, slices.Sorted(slices.Values(healthy)), arrived)
		})
	}
}

func TestOutboxMakesManyConcurrentCallsToKafka(t *testing.T) {
	t.Parallel()
	const keys = 300
	s, _ := setupKafka(t)
	broker := s.Publisher(t)
	require.True(t, compat.Multiplexes(broker))
	require.False(t, compat.Multiplexes(struct{ message.Publisher }{broker}), "a user's decorator may act on a batch's error")

	transformed, err := message.MessageTransformPublisherDecorator(func(*message.Message) {})(broker)
	require.NoError(t, err)
	require.True(t, compat.Multiplexes(transformed))

	var calls atomic.Int64
	allHaveBegun, release := context.WithCancel(t.Context())
	defer release()
	var msgs []*message.Message
	for i := range keys {
		msgs = append(msgs, message.NewMessage("", []byte(strconv.Itoa(i))))
	}

	forwardBacklog(t, s, observed{broker, func(_ *message.Message, publish func() error) error {
		if calls.Add(1) == keys {
			release()
		}
		<-allHaveBegun.Done()
		return publish()
	}}, msgs)

	await.Value(t, keys, func() int { return s.Unacked(t, s.Labels) })
}

func TestBatchRejectionsAreRecognized(t *testing.T) {
	t.Parallel()

	for _, err := range []error{
		sarama.ErrInvalidMessage, sarama.ErrMessageSizeTooLarge, sarama.ErrMessageSetSizeTooLarge, sarama.ErrInvalidTimestamp, sarama.ErrInvalidRecord,
	} {
		require.True(t, compat.IsBatchRejection(fmt.Errorf("publish: %w", sarama.ProducerError{Msg: &sarama.ProducerMessage{}, Err: err})), err)
	}
	for _, err := range []error{nil, sarama.ErrNotEnoughReplicas, sarama.ErrOutOfBrokers, sarama.ConfigurationError("too large"), syscall.Errno(10)} {
		require.False(t, compat.IsBatchRejection(err), err)
	}
}
