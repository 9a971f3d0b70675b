package bench

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	watermillsql "github.com/ThreeDotsLabs/watermill-sql/v3/pkg/sql"
	"github.com/ThreeDotsLabs/watermill/components/forwarder"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/outbox"
)

// How long does a message take from its handler's commit to the broker's publisher, and what does
// that cost? Events arrive at random times, and the broker responds instantly. The CPU time and
// round trips include the handler's transaction, and the CPU time is that of the service and the
// database together, with the idle polls in between. Each event publishes a 200-byte message.
//
// A measurement lasts 30 seconds at the two lower rates. At the higher rates it lasts 5 seconds, and
// the manual quotes the median of three runs, with the default ordering. The CPU times can vary by a
// third between runs, and the medians at the highest rate by a few milliseconds.
//
// The outbox deletes each batch before it waits for the next one, so that a crash rarely leaves a
// lease behind. That takes an extra transaction. The lease is free between batches, so several
// instances send smaller batches sooner than a single one does.
//
// The manual has the median latency of one instance on PostgreSQL, whose 99th percentile was 4, 6,
// 27 and 28 ms at the four rates. These were the other medians, with the 99th percentile in
// parentheses:
//
//	Events per second        1           10          100         1,000
//	PostgreSQL, 3 instances  2 ms (7)    2 ms (5)    4 ms (18)   5 ms (16)
//	MariaDB                  2 ms (4)    3 ms (6)    16 ms (29)  16 ms (32)
//	MariaDB, 3 instances     2 ms (3)    2 ms (5)    6 ms (24)   10 ms (36)
//	SQLite                   1 ms (2)    1 ms (2)    12 ms (29)  13 ms (26)
//	Forwarder, 25 ms polls   13 ms (26)  14 ms (27)  12 ms (27)  10 ms (27)
//
// This was the CPU time per event, with the number of messages per batch in parentheses. Watermill's
// Forwarder ran on PostgreSQL.
//
//	Events per second        1            10          100          1,000
//	PostgreSQL               12.7 ms (1)  7.7 ms (1)  2.4 ms (3)   1.0 ms (25)
//	PostgreSQL, 3 instances  27.3 ms (1)  8.7 ms (1)  4.7 ms (2)   1.1 ms (9)
//	MariaDB                  12.3 ms (1)  8.3 ms (1)  3.5 ms (3)   1.2 ms (25)
//	MariaDB, 3 instances     20.8 ms (1)  7.5 ms (1)  5.4 ms (2)   1.4 ms (13)
//	SQLite                   6.0 ms (1)   3.2 ms (1)  2.0 ms (3)   0.7 ms (25)
//	Forwarder, 1 s polls     4.4 ms (1)   2.0 ms (9)  2.0 ms (63)  0.8 ms (79)
//	Forwarder, 25 ms polls   52.9 ms (1)  6.7 ms (1)  2.4 ms (3)   1.0 ms (9)
//
// The extra transaction accounts for up to a fifth of the CPU time at 100 events per second.
func BenchmarkOutboxLatency(b *testing.B) {
	// A log line would break the line of results.
	logtest.Default()

	databases := []latencyDatabase{
		{name: "postgresql", open: openStdlibBackend, hasWatermill: true},
		{name: "mariadb", open: openMariaDBBackend},
		{name: "sqlite", open: openSQLiteBackend},
	}
	rates := []int{1, 10, 100, 1000}
	if !isLong() {
		databases = databases[:1]
		rates = []int{1000}
	}

	for _, db := range databases {
		for _, rate := range rates {
			b.Run(fmt.Sprintf("db=%s/rate=%d", db.name, rate), func(b *testing.B) { db.compareSenders(b, rate) })
		}
	}
}

// How many round trips does the forwarder of an idle instance make?
//
// It made five per second, with either ordering.
func BenchmarkOutboxIdle(b *testing.B) {
	for name, order := range map[string]outbox.Option{"total": outbox.WithKey(nil), "keyed": byUUID} {
		b.Run("order="+name, func(b *testing.B) {
			s := newTimedService(openStdlibBackend(b))
			s.startOutboxes(b, 1, order)

			// The first polls prepare statements.
			<-time.After(time.Second)
			s.db.trips.Store(0)

			<-time.After(time.Duration(*turns) * time.Second)
			b.ReportMetric(float64(s.db.trips.Load())/float64(*turns), "trips/s")
		})
	}
}

type latencyDatabase struct {
	name string
	open func(*testing.B) *backend

	// watermill-sql doesn't support SQLite, and on MariaDB it skips some messages in heavy traffic.
	hasWatermill bool
}

func (db latencyDatabase) compareSenders(b *testing.B, rate int) {
	b.Helper()
	run := func(sender string, start func(*testing.B, *timedService)) {
		b.Run("sender="+sender, func(b *testing.B) {
			s := newTimedService(db.open(b))
			start(b, s)
			s.report(b, rate)
		})
	}

	for _, instances := range []int{1, 3} {
		run(fmt.Sprint("total-x", instances), func(b *testing.B, s *timedService) {
			b.Helper()
			s.startOutboxes(b, instances, outbox.WithKey(nil))
		})
		run(fmt.Sprint("keyed-x", instances), func(b *testing.B, s *timedService) {
			b.Helper()
			s.startOutboxes(b, instances, byUUID)
		})
	}

	if !db.hasWatermill {
		return
	}

	// The first interval is watermill-sql's default, and the second matches the outbox's pace.
	for _, pollInterval := range []time.Duration{time.Second, 25 * time.Millisecond} {
		run(fmt.Sprint("watermill-", pollInterval), func(b *testing.B, s *timedService) {
			b.Helper()
			s.startWatermill(b, pollInterval)
		})
	}
}

// timedService publishes one message for each event. It's also the broker's publisher, and records
// when the messages arrive.
type timedService struct {
	db        *backend
	instances []func(ctx context.Context, eventID string) error

	// mu guards the times, which are keyed by event ID.
	mu          sync.Mutex
	committedAt map[string]time.Time
	arrivedAt   map[string]time.Time
}

func newTimedService(db *backend) *timedService {
	return &timedService{db: db, committedAt: map[string]time.Time{}, arrivedAt: map[string]time.Time{}}
}

// startOutboxes starts instances that share a pool. A commit wakes only its own instance.
func (s *timedService) startOutboxes(b *testing.B, instances int, order outbox.Option) {
	b.Helper()
	for range instances {
		publisher, err := outbox.OpenPublisher(b.Context(), s.db.pool, s, order)
		require.NoError(b, err)
		b.Cleanup(func() { require.NoError(b, publisher.Shutdown()) })
		publisher.Start(b.Context(), nil)
		s.addInstance(b, publisher.Publish)

		// The instances of a real service don't poll at the same moment.
		<-time.After(rand.N(200 * time.Millisecond))
	}
}

func (s *timedService) startWatermill(b *testing.B, pollInterval time.Duration) {
	b.Helper()
	schema := watermillsql.DefaultPostgreSQLSchema{}
	from, err := watermillsql.NewSubscriber(s.db.pool, watermillsql.SubscriberConfig{
		SchemaAdapter:    schema,
		OffsetsAdapter:   countedOffsets{db: s.db},
		InitializeSchema: true,
		PollInterval:     pollInterval,
	}, nil)
	require.NoError(b, err)
	f, err := forwarder.NewForwarder(from, s, watermill.NopLogger{}, forwarder.Config{})
	require.NoError(b, err)

	stopped := make(chan error, 1)
	go func() { stopped <- f.Run(b.Context()) }()
	await.Receive(b, f.Running())
	b.Cleanup(func() { require.NoError(b, errors.Join(<-stopped, from.Close())) })

	s.addInstance(b, func(topic string, messages ...*message.Message) error {
		tx, err := idempotency.TxFromContext[*sql.Tx](messages[0].Context())
		if err != nil {
			return err
		}
		table, err := watermillsql.NewPublisher(tx, watermillsql.PublisherConfig{SchemaAdapter: schema}, nil)
		if err != nil {
			return err
		}
		return forwarder.NewPublisher(table, forwarder.PublisherConfig{}).Publish(topic, messages...)
	})
}

func (s *timedService) addInstance(b *testing.B, publish publishFunc) {
	b.Helper()
	handle := deliver(b, s.db.store, func(ctx context.Context, eventID string) ([]*message.Message, error) {
		return nil, publish("labels", message.NewMessageWithContext(ctx, eventID, make([]byte, 200)))
	})
	s.instances = append(s.instances, handle)
}

func (s *timedService) report(b *testing.B, rate int) {
	b.Helper()

	// The first events open connections and prepare statements.
	s.send(b, randomTimes(max(rate, 20), max(rate, 20)))
	s.db.batches.Store(0)

	events := max(rate, min(6*rate, 60)) * *turns
	var waits []time.Duration
	startedAt := time.Now()
	used := s.db.measure(b, events, func() { waits = s.send(b, randomTimes(events, rate)) })

	b.ReportMetric(float64(events)/time.Since(startedAt).Seconds(), "msgs/s")
	b.ReportMetric(waits[events/2].Seconds()*1000, "median-ms")
	b.ReportMetric(waits[events*99/100].Seconds()*1000, "p99-ms")
	b.ReportMetric(float64(events)/float64(s.db.batches.Load()), "msgs/batch")
	b.ReportMetric(used["client-µs"]+used["server-µs"], "cpu-µs/msg")
	b.ReportMetric(used["trips"], "trips/msg")
}

// send gives an event to a random instance at each time, and returns the messages' sorted waits.
func (s *timedService) send(b *testing.B, times []time.Duration) []time.Duration {
	b.Helper()
	const eventsInFlight = 8

	startedAt := time.Now()
	group, ctx := errgroup.WithContext(b.Context())
	group.SetLimit(eventsInFlight)
	for _, due := range times {
		<-time.After(time.Until(startedAt.Add(due)))
		handle := s.instances[rand.N(len(s.instances))]
		group.Go(func() error {
			eventID := watermill.NewUUID()
			defer s.record(s.committedAt, eventID)
			return handle(ctx, eventID)
		})
	}
	require.NoError(b, group.Wait())

	await.Value(b, len(times), s.arrived)
	return s.takeWaits()
}

func (s *timedService) record(times map[string]time.Time, eventID string) {
	s.mu.Lock()
	defer s.mu.Unlock()

	times[eventID] = time.Now()
}

func (s *timedService) arrived() int {
	s.mu.Lock()
	defer s.mu.Unlock()

	return len(s.arrivedAt)
}

func (s *timedService) takeWaits() []time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()

	var waits []time.Duration
	for eventID, committedAt := range s.committedAt {
		waits = append(waits, s.arrivedAt[eventID].Sub(committedAt))
	}
	slices.Sort(waits)

	clear(s.committedAt)
	clear(s.arrivedAt)
	return waits
}

func (s *timedService) Publish(_ string, messages ...*message.Message) error {
	for _, msg := range messages {
		s.record(s.arrivedAt, msg.UUID)
	}
	return nil
}

func (*timedService) Close() error {
	return nil
}

// countedOffsets counts the batches of watermill-sql's subscriber, which acks once for each.
type countedOffsets struct {
	watermillsql.DefaultPostgreSQLOffsetsAdapter

	db *backend
}

func (o countedOffsets) AckMessageQuery(topic string, row watermillsql.Row, group string) watermillsql.Query {
	o.db.batches.Add(1)
	return o.DefaultPostgreSQLOffsetsAdapter.AckMessageQuery(topic, row, group)
}

// randomTimes returns n sorted times that have the rate for each second.
func randomTimes(n, rate int) []time.Duration {
	times := make([]time.Duration, n)
	for i := range times {
		times[i] = rand.N(time.Duration(n) * time.Second / time.Duration(rate))
	}
	slices.Sort(times)
	return times
}
