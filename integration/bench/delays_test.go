package bench

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/outbox"
)

const (
	// The delayed table is filled with bulk messages, and the benchmark times the probes.
	bulkTopic  = "bulk"
	probeTopic = "probes"

	probesPerSecond = 20
	bulkKeys        = 1000
	bulkMessages    = 1_000_000
)

// What do a million delayed messages cost while they wait, and when they all fall due at once? Each
// measurement lasts a second per turn, so the million aren't drained to the end, and a burst's
// figures describe its beginning.
//
// One instance handles 20 events per second and publishes an immediate message for each. Its latency
// is the time from the event's arrival until it's handed to the broker's publisher. The delayed
// messages have 200-byte payloads and 1,000 ordering keys, and the broker is simulated.
//
// This was the median latency of the immediate messages over five seconds, with the maximum in
// parentheses. The broker responded instantly.
//
//	Delayed messages   Ordering  PostgreSQL  MariaDB    SQLite
//	None               Default   5 ms (23)   6 ms (44)  4 ms (19)
//	A million waiting  Default   6 ms (56)   6 ms (23)  3 ms (26)
//
// With a million messages due, the table also shows how many of them went out per second:
//
//	Broker  Ordering  PostgreSQL              MariaDB                SQLite
//	0 ms    Default   55 ms (136), 5,900/s    78 ms (210), 4,700/s   42 ms (117), 9,200/s
//	10 ms   Default   188 ms (429), 74/s      174 ms (429), 71/s     172 ms (419), 74/s
//
// A message went out 0.5 to 1.5 seconds after its due time, or up to a second after it on SQLite.
//
// An idle outbox made five round trips per second without outbox.WithDelays, and six with the option
// and a million messages waiting. That held for both orderings and all three databases, counting
// statements on SQLite. To run only this benchmark:
//
//	IDEMPOTENCY_TEST_LONG=1 go test ./integration/bench -run '^$' -bench Delays -benchtime=1x
func BenchmarkDelays(b *testing.B) {
	if !isLong() {
		b.Skip("takes minutes; set IDEMPOTENCY_TEST_LONG=1")
	}

	// A log line would break the line of results.
	logtest.Default()

	b.Run("db=postgresql", func(b *testing.B) { measureDelays(b, openPgxBackend) })
	b.Run("db=mariadb", func(b *testing.B) { measureDelays(b, openMariaDBBackend) })
	b.Run("db=sqlite", func(b *testing.B) { measureDelays(b, openSQLiteBackend) })
}

func measureDelays(b *testing.B, open func(*testing.B) *backend) {
	b.Helper()

	b.Run("delayed=off", func(b *testing.B) {
		inBothOrders(b, delaySetup{db: open(b), lacksOption: true}, (*delayService).reportIdleTrips)
	})

	b.Run("delayed=none", func(b *testing.B) {
		inBothOrders(b, delaySetup{db: open(b)}, (*delayService).reportLatency)
	})

	b.Run("delayed=waiting", func(b *testing.B) {
		db := open(b)
		fillDelayed(b, db, 24*time.Hour)
		inBothOrders(b, delaySetup{db: db}, func(s *delayService) {
			s.reportIdleTrips()
			s.reportLatency()
			s.reportLateness()
			require.Zero(s.b, s.bulkSent.Load())
		})
	})

	b.Run("delayed=due", func(b *testing.B) {
		db := open(b)
		fillDelayed(b, db, 2*time.Second)
		for _, latency := range []time.Duration{0, brokerDistance} {
			b.Run(fmt.Sprint("broker=", latency), func(b *testing.B) {
				inBothOrders(b, delaySetup{db: db, brokerLatency: latency}, (*delayService).reportDrain)
			})
		}
	})
}

// fillDelayed stores a million messages of 200 bytes with one due time. It publishes one for each
// ordering key, and copies those rows.
func fillDelayed(b *testing.B, db *backend, dueIn time.Duration) {
	b.Helper()

	require.NoError(b, outbox.Migrate(b.Context(), db.pool, outbox.WithDelays()))
	box, err := outbox.New(b.Context(), db.pool, outbox.WithDelays())
	require.NoError(b, err)

	tx, err := db.pool.BeginTx(b.Context(), nil)
	require.NoError(b, err)
	ctx := delay.WithContext(outbox.InTx(b.Context(), tx), delay.For(dueIn))
	require.NoError(b, box.Publish(bulkTopic, numberedMessages(ctx, bulkKeys)...))
	require.NoError(b, tx.Commit())

	for stored := bulkKeys; stored < bulkMessages; {
		copies := min(stored, bulkMessages-stored, 10*bulkKeys)
		db.exec(b, fmt.Sprintf(`insert into idempotency_outbox_delayed (due_at, envelope)
			select * from (select due_at, envelope from idempotency_outbox_delayed order by id limit %d) m`, copies))
		stored += copies
	}
	require.Equal(b, bulkMessages, db.number(b, "select count(*) from idempotency_outbox_delayed"))
}

type delaySetup struct {
	db            *backend
	brokerLatency time.Duration
	lacksOption   bool
}

func inBothOrders(b *testing.B, setup delaySetup, measure func(*delayService)) {
	b.Helper()
	b.Run("order=total", func(b *testing.B) { measure(startDelayService(b, setup)) })
	b.Run("order=keyed", func(b *testing.B) { measure(startDelayService(b, setup, byUUID)) })
}

// delayService is a single instance whose handler publishes one probe for each event.
type delayService struct {
	delaySetup

	b         *testing.B
	publisher *outbox.Publisher
	bulkSent  atomic.Int64

	// waits receives the time from each probe's due time until it's handed to the broker.
	waits chan time.Duration
}

func startDelayService(b *testing.B, setup delaySetup, opts ...outbox.Option) *delayService {
	b.Helper()
	if !setup.lacksOption {
		opts = append(opts, outbox.WithDelays())
	}

	s := &delayService{delaySetup: setup, b: b, waits: make(chan time.Duration, probesPerSecond**turns)}
	var err error
	s.publisher, err = outbox.OpenPublisher(b.Context(), s.db.pool, publishFunc(s.arrive), opts...)
	require.NoError(b, err)

	// This context outlives the benchmark, so that Shutdown empties the outbox for the next one.
	s.publisher.Start(context.WithoutCancel(b.Context()), nil)
	b.Cleanup(func() { require.NoError(b, s.publisher.Shutdown()) })
	return s
}

func (s *delayService) reportIdleTrips() {
	// The first polls open connections and prepare statements.
	<-time.After(1500 * time.Millisecond)

	before := s.db.trips.Load()
	<-time.After(time.Duration(*turns) * time.Second)
	s.b.ReportMetric(float64(s.db.trips.Load()-before)/float64(*turns), "idle-trips/s")
}

// reportDrain reports how fast due messages go out, and how long immediate ones take meanwhile.
func (s *delayService) reportDrain() {
	await.True(s.b, func() bool { return s.bulkSent.Load() > 0 })
	before := s.bulkSent.Load()
	began := time.Now()

	s.reportLatency()

	s.b.ReportMetric(float64(s.bulkSent.Load()-before)/time.Since(began).Seconds(), "due-msgs/s")
}

func (s *delayService) reportLatency() {
	waits := s.sendProbes(*turns, 0)
	s.b.ReportMetric(waits[len(waits)/2].Seconds()*1000, "median-ms")
	s.b.ReportMetric(slices.Max(waits).Seconds()*1000, "max-ms")
}

func (s *delayService) reportLateness() {
	// Due times and checks both recur every second, so more turns would add nothing.
	waits := s.sendProbes(1, time.Second)
	s.b.ReportMetric(slices.Min(waits).Seconds(), "late-min-s")
	s.b.ReportMetric(slices.Max(waits).Seconds(), "late-max-s")
}

// sendProbes handles events at random times, and returns the sorted waits of their probes. A wait
// includes the event's transaction, because on SQLite that competes with the outbox for the lock.
func (s *delayService) sendProbes(seconds int, dueIn time.Duration) []time.Duration {
	times := randomTimes(probesPerSecond*seconds, probesPerSecond)
	began := time.Now()

	dueTimes := make(map[string]time.Time)
	for _, offset := range times {
		dueTimes[watermill.NewUUID()] = began.Add(offset + dueIn)
	}

	handle := deliver(s.b, s.db.store, func(ctx context.Context, eventID string) ([]*message.Message, error) {
		due := dueTimes[eventID]
		probe := message.NewMessageWithContext(ctx, watermill.NewUUID(), strconv.AppendInt(nil, due.UnixNano(), 10))
		if dueIn > 0 {
			delay.Message(probe, delay.Until(due))
		}
		return nil, s.publisher.Publish(probeTopic, probe)
	})

	var events errgroup.Group
	for eventID, due := range dueTimes {
		events.Go(func() error {
			<-time.After(time.Until(due) - dueIn)
			return handle(s.b.Context(), eventID)
		})
	}
	require.NoError(s.b, events.Wait())

	waits := make([]time.Duration, len(times))
	for i := range waits {
		waits[i] = await.Receive(s.b, s.waits)
	}
	slices.Sort(waits)
	return waits
}

// arrive stands in for the broker's publisher.
func (s *delayService) arrive(topic string, messages ...*message.Message) error {
	for _, msg := range messages {
		if topic == bulkTopic {
			s.bulkSent.Add(1)
			continue
		}

		due, err := strconv.ParseInt(string(msg.Payload), 10, 64)
		if err != nil {
			return err
		}
		s.waits <- time.Since(time.Unix(0, due))
	}

	if s.brokerLatency > 0 {
		<-time.After(s.brokerLatency)
	}
	return nil
}
