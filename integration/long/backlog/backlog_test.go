// Package backlog measures the memory of a batch handler that is a million events behind. It needs PostgreSQL and Kafka.
package backlog_test

import (
	"context"
	"errors"
	"runtime"
	"runtime/metrics"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/brokers"
	"github.com/watermill-idempotency/idempotency/integration/internal/killtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/killtest/ordered"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
	"github.com/watermill-idempotency/idempotency/postgres"
)

const (
	events, payloadBytes, partitions, atOnce = 1_000_000, 256, 4, 256

	// Sarama's buffers take about half of this. A leak of 64 bytes for each event would exceed it.
	maxHeap = 96 << 20
	// Two batches lend their slots, and a third keeps them. The rest is for messages that have ended and are not acked yet.
	maxInFlight = 8 * atOnce
)

//nolint:paralleltest // It measures the heap of the process.
func TestMemoryStaysBounded(t *testing.T) {
	t.Run("many keys", func(t *testing.T) { testMemory(t, false) })
	t.Run("ordered with one key", func(t *testing.T) { testMemory(t, true) })
}

func testMemory(t *testing.T, isOrdered bool) {
	t.Helper()
	add, keyOf, effects := idempotency.AddBatchHandler, strconv.Itoa, "select event_key, 0 from effect"
	minInFlight := atOnce
	if isOrdered {
		// Events that wait for an earlier one invite no further ones.
		minInFlight = 2
		add, keyOf, effects = idempotency.AddOrderedBatchHandler, func(int) string { return "one" }, "select 'one', event_key from effect order by id"
	}
	run, topic := killtest.Begin(t, 0), killtest.NewName()
	run.Poll = 200 * time.Millisecond // Each look collects the garbage.
	subscriber := killtest.Must(brokers.Kafka(partitions, atOnce).Subscriber(topic, 1))
	publish(run, topic, keyOf)
	address, db := ordered.NewDatabase(run)
	store := killtest.Must(postgres.New(t.Context(), pgtest.Open(t, killtest.Must(pgxpool.ParseConfig(address+"&pool_max_conns=16")))))

	var flight inFlight
	var handled atomic.Int64
	var pause atomic.Pointer[func()]
	var isDown atomic.Bool
	pause.Store(new(func() {}))
	router := killtest.NewRouter(store)
	router.AddMiddleware(flight.count)
	add(router, "note", topic, subscriber, func(msgs []*message.Message) error {
		if (*pause.Load())(); isDown.Load() {
			return idempotency.Unavailable(errors.New("another service is down"))
		}
		ids := make([]string, len(msgs))
		for i, msg := range msgs {
			ids[i] = msg.UUID
		}
		_, err := store.DB().Exec(msgs[0].Context(), "insert into effect (event_key) select unnest($1::text[])", ids)
		handled.Add(int64(len(msgs)))
		return err
	})
	stop := run.Repeat(func(ctx context.Context, _ killtest.Random) {
		if err := router.Run(ctx); err != nil {
			t.Error(err)
		}
	})

	measure := func(phase string, isOver func() bool) {
		var heap uint64
		run.Await(phase, func() (any, bool) {
			heap = max(heap, liveHeap())
			return handled.Load(), isOver() || heap > maxHeap
		})
		messages := flight.takePeak()
		t.Logf("%s: at most %.1f MiB of live heap and %d messages in flight; %d events handled so far", phase, float64(heap)/(1<<20), messages, handled.Load())
		require.LessOrEqual(t, heap, uint64(maxHeap))
		require.LessOrEqual(t, messages, maxInFlight)
		require.GreaterOrEqual(t, messages, minInFlight, "the backlog has not reached the handler")
	}
	after := func(n int64) func() bool { return func() bool { return handled.Load() >= n } }
	measure("a quick handler", after(events/20))

	// Both pauses outlast the second that a batch waits for the one before it, and the hang outlasts the patience of the subscriber.
	hang, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	defer cancel()
	pause.Store(new(func() { <-hang.Done() }))
	measure("a handler that hangs", func() bool { return hang.Err() != nil })
	pause.Store(new(func() { <-time.After(2 * time.Second) }))
	measure("a slow handler", after(handled.Load()+20*atOnce))
	pause.Store(new(func() {}))
	// The events of failed batches take their slots back, or each batch would make room for another.
	outage, cancel := context.WithTimeout(t.Context(), 15*time.Second)
	defer cancel()
	isDown.Store(true)
	measure("an outage", func() bool { return outage.Err() != nil })
	isDown.Store(false)
	measure("the rest", after(events))

	run.AwaitQuery(db, events, ordered.Count)
	t.Logf("%.1f MiB of live heap at the end", float64(liveHeap())/(1<<20))
	stop()
	run.Judge(events, effects, db)
}

func publish(run *killtest.Run, topic string, keyOf func(event int) string) {
	addresses, config := strings.Split(servers.Address(run, servers.Kafka), ","), ordered.KafkaConfig()
	// Only an idempotent producer keeps the order when it retries.
	config.Producer.Return.Successes, config.Producer.Idempotent, config.Producer.RequiredAcks, config.Net.MaxOpenRequests = true, true, sarama.WaitForAll, 1
	run.Cleanup(func() {
		admin := killtest.Must(sarama.NewClusterAdmin(addresses, config))
		require.NoError(run, errors.Join(admin.DeleteTopic(topic), admin.Close()))
	})
	producer := killtest.Must(sarama.NewSyncProducer(addresses, config))
	payload, chunk := make(sarama.ByteEncoder, payloadBytes), make([]*sarama.ProducerMessage, 10_000)
	for first := 0; first < events; first += len(chunk) {
		for i := range chunk {
			id := []byte(strconv.Itoa(first + i))
			chunk[i] = &sarama.ProducerMessage{
				Topic: topic, Key: sarama.StringEncoder(keyOf(first + i)), Value: payload,
				Headers: []sarama.RecordHeader{{Key: []byte(kafka.UUIDHeaderKey), Value: id}},
			}
		}
		require.NoError(run, producer.SendMessages(chunk))
	}
	require.NoError(run, producer.Close())
}

func liveHeap() uint64 {
	runtime.GC()
	sample := []metrics.Sample{{Name: "/gc/heap/live:bytes"}}
	metrics.Read(sample)
	return sample[0].Value.Uint64()
}

// inFlight counts the messages that the router has.
type inFlight struct {
	mu        sync.Mutex
	now, peak int
}

func (f *inFlight) count(next message.HandlerFunc) message.HandlerFunc {
	return func(msg *message.Message) ([]*message.Message, error) {
		f.add(1)
		defer f.add(-1)
		return next(msg)
	}
}

func (f *inFlight) add(n int) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.now += n
	f.peak = max(f.peak, f.now)
}

func (f *inFlight) takePeak() (peak int) {
	f.mu.Lock()
	defer f.mu.Unlock()
	peak, f.peak = f.peak, f.now
	return peak
}
