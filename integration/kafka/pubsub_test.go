package kafka_test

import (
	"context"
	"io"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/shoptest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
	"github.com/watermill-idempotency/idempotency/kafkamessage"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/parking"
	"github.com/watermill-idempotency/idempotency/postgres"
)

// pubSubService is a service that uses kafkamessage.NewPubSub, on a pool of pgx's smallest default size.
type pubSubService struct {
	*testing.T
	kafka         *kafkaBroker
	store         *postgres.Store
	prefix, topic string
	startAfresh   []string
	log           logtest.Log

	// runs counts the calls of the handler, and deliveries the duplicates too.
	runs, deliveries atomic.Int64
}

func newPubSubService(t *testing.T) *pubSubService {
	t.Helper()
	s := &pubSubService{T: t, prefix: watermill.NewShortUUID() + ".", topic: "orders-" + watermill.NewShortUUID()}
	s.kafka = connectToKafka(t, shoptest.Place{Address: servers.Address(t, servers.Kafka), Partitions: 1, AckDeadline: time.Minute}, 0)
	s.kafka.Create(t, s.topic)

	config := pgtest.Config(t, 4)
	config.ConnConfig.RuntimeParams["search_path"] = pgtest.Schema(t)
	var err error
	s.store, err = postgres.Open(t.Context(), pgtest.Open(t, config))
	require.NoError(t, err)
	return s
}

// produce adds an event that was published at the given time.
func (s *pubSubService) produce(at time.Time, eventIDs ...string) {
	s.Helper()
	var records []*sarama.ProducerMessage
	for _, id := range eventIDs {
		r := record(s.topic, id, "{}")
		r.Key, r.Timestamp = sarama.StringEncoder(id), at
		records = append(records, r)
	}
	require.NoError(s, s.kafka.producer(s.T, func(*sarama.Config) {}).SendMessages(records))
}

// start runs a router with one ordinary handler.
func (s *pubSubService) start(handler string, options ...idempotency.Option) (stop func(), err error) {
	return s.startWith(func(router *message.Router, sub message.Subscriber) {
		router.AddConsumerHandler(handler, s.topic, sub, func(*message.Message) error {
			s.runs.Add(1)
			return nil
		})
	}, options...)
}

func (s *pubSubService) startWith(add func(*message.Router, message.Subscriber), options ...idempotency.Option) (stop func(), err error) {
	s.Helper()
	pub, sub, err := kafkamessage.NewPubSub(kafkamessage.Config{Brokers: s.kafka.brokers, StartAfresh: s.startAfresh})
	require.NoError(s, err)
	require.NoError(s, pub.Close())

	idem, err := idempotency.New(s.store, append(options,
		idempotency.WithSubscriberPrefix(s.prefix), idempotency.WithOrderingKey("order_id"), idempotency.WithLogger(s.log.Logger()))...)
	require.NoError(s, err)
	router := message.NewDefaultRouter(nil)
	router.AddMiddleware(func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			defer s.deliveries.Add(1)
			return next(msg)
		}
	})
	idem.Install(router)
	add(router, parking.Wrap(sub))

	ended := make(chan error, 1)
	go func() { ended <- router.Run(s.Context()) }()
	select {
	case err := <-ended:
		return nil, err
	case <-router.Running():
		return func() {
			require.NoError(s, router.Close())
			require.NoError(s, await.Receive(s, ended))
		}, nil
	}
}

// runUntil runs the handler until the service has had that many deliveries in all.
func (s *pubSubService) runUntil(deliveries int64, handler string) {
	s.Helper()
	stop, err := s.start(handler)
	require.NoError(s, err)
	await.Value(s, deliveries, s.deliveries.Load)
	stop()
}

// loseOffsets does what Kafka does to a group that has been idle for a week.
func (s *pubSubService) loseOffsets(handler string) {
	s.Helper()
	await.Value(s, nil, func() error { return s.kafka.admin.DeleteConsumerGroup(s.prefix + handler) })
}

func TestNewPubSubGuardsItsGroups(t *testing.T) {
	t.Parallel()
	s := newPubSubService(t)
	s.produce(time.Now().Add(-48*time.Hour), "1")
	s.runUntil(1, "label")

	_, err := s.start("create-label")
	require.ErrorIs(t, err, idempotency.ErrSetup)
	require.ErrorContains(t, err, "WithSubscriberIDs")

	s.loseOffsets("label")
	s.runUntil(2, "label")
	require.EqualValues(t, 1, s.runs.Load())

	_, err = s.store.DB().Exec(t.Context(), "update idempotency_change set changed_at = now() - interval '2 days'")
	require.NoError(t, err)
	s.loseOffsets("label")
	_, err = s.start("label", idempotency.WithRetention(24*time.Hour))
	require.ErrorIs(t, err, idempotency.ErrSetup)
	require.ErrorContains(t, err, "WithRetention")

	s.startAfresh = []string{s.prefix + "create-label"}
	s.runUntil(3, "create-label")
	s.startAfresh = nil
	s.produce(time.Now(), "2")
	s.runUntil(4, "create-label")
	require.EqualValues(t, 3, s.runs.Load())
}

func TestNewPubSubResumesWithoutAnotherCheck(t *testing.T) {
	t.Parallel()
	s := newPubSubService(t)
	command := func(line string) {
		require.NoError(t, operator.Run(t.Context(), s.store, strings.Fields("--yes "+line+" "+s.prefix+"label"), nil, io.Discard))
	}
	s.produce(time.Now(), "1")
	stop, err := s.start("label", idempotency.WithPause())
	require.NoError(t, err)
	defer stop()
	await.Value(t, 1, s.runs.Load)

	command("pause")
	s.loseOffsets("label")
	_, err = s.store.DB().Exec(t.Context(), "delete from idempotency_change where action = 'idempotency: topic reader'")
	require.NoError(t, err)
	s.produce(time.Now(), "2")
	command("resume")

	await.Value(t, 2, s.runs.Load)
}

func TestPausedHandlersLeaveTheLimitToOthers(t *testing.T) {
	t.Parallel()
	const events = 300
	s := newPubSubService(t)
	command := func(name string) {
		for _, handler := range []string{"label", "batch"} {
			require.NoError(t, operator.Run(t.Context(), s.store, []string{name, "--yes", s.prefix + handler}, nil, io.Discard))
		}
	}
	var ids []string
	for i := range events {
		ids = append(ids, strconv.Itoa(i))
	}
	s.produce(time.Now(), ids...)
	command("pause")

	var others, setbacks atomic.Int64
	stop, err := s.startWith(func(router *message.Router, sub message.Subscriber) {
		router.AddConsumerHandler("label", s.topic, sub, func(*message.Message) error { s.runs.Add(1); return nil })
		router.AddConsumerHandler("count", s.topic, sub, func(*message.Message) error { others.Add(1); return nil })
		idempotency.AddOrderedBatchHandler(router, "batch", s.topic, sub, func(msgs []*message.Message) error {
			s.runs.Add(int64(len(msgs)))
			return nil
		})
	}, idempotency.WithObservers(func(_ context.Context, r idempotency.Result) {
		if r.Outcome != idempotency.Processed {
			setbacks.Add(1)
		}
	}))
	require.NoError(t, err)
	defer stop()

	await.Value(t, events, others.Load)
	await.Value(t, 2, func() int { return len(s.log.With("the handler is paused")) })
	require.Zero(t, s.runs.Load())

	command("resume")
	await.Value(t, 2*events, s.runs.Load)
	require.Zero(t, setbacks.Load())
	require.Empty(t, s.log.With("batch failed"))
}

func TestNewPubSubFillsBatchesOnASmallPool(t *testing.T) {
	t.Parallel()
	s := newPubSubService(t)
	var ids []string
	for i := range 1000 {
		ids = append(ids, strconv.Itoa(i))
	}
	s.produce(time.Now(), ids...)

	var hasLargeBatch atomic.Bool
	stop, err := s.startWith(func(router *message.Router, sub message.Subscriber) {
		idempotency.AddBatchHandler(router, "views", s.topic, sub, func(msgs []*message.Message) error {
			s.runs.Add(int64(len(msgs)))
			hasLargeBatch.CompareAndSwap(false, len(msgs) > 50)
			return nil
		})
	})
	require.NoError(t, err)
	defer stop()

	await.Value(t, 1000, s.runs.Load)
	require.True(t, hasLargeBatch.Load())
}

func TestOrderingKeyParksRecordsThatHaveNoKey(t *testing.T) {
	t.Parallel()
	s := newPubSubService(t)
	var records []*sarama.ProducerMessage
	for _, id := range []string{"A1", "A2", "B1"} {
		r := record(s.topic, id, "{}")
		r.Key, r.Headers = nil, append(r.Headers, sarama.RecordHeader{Key: []byte("order_id"), Value: []byte(id[:1])})
		records = append(records, r)
	}
	require.NoError(t, s.kafka.producer(t, func(*sarama.Config) {}).SendMessages(records))

	stop, err := s.startWith(func(router *message.Router, sub message.Subscriber) {
		router.AddConsumerHandler("label", s.topic, sub, func(msg *message.Message) error {
			if s.runs.Add(1); msg.Metadata.Get("order_id") == "A" {
				return idempotency.Permanent(io.ErrUnexpectedEOF)
			}
			return nil
		})
	})
	require.NoError(t, err)
	await.Value(t, 3, s.deliveries.Load)
	stop()

	require.EqualValues(t, 2, s.runs.Load())
	require.Empty(t, s.log.With("unrelated events may wait"))
}
