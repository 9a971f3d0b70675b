package bench

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/metrics"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/parking"
)

// What does an event cost with everything that docs/guides/production.md recommends, compared with
// a hand-written inbox and outbox? The handler inserts a row and publishes a message of 1 KiB, and
// a turn lasts until all of its messages have been forwarded.
//
// Metrics, retention, pausing, parking and the outbox are all enabled, and each event has its own
// ordering key. Eight events are in flight, and there's no broker. MariaDB runs with
// multiStatements=true at Read Committed, and needs more round trips without those settings. The
// difference in CPU time between the two PostgreSQL stores is within the noise.
func BenchmarkProduction(b *testing.B) {
	const events = 1000

	onBackends(b, func(b *testing.B, open func(*testing.B) *backend) {
		b.Helper()
		for _, conns := range []int{1, 8} {
			b.Run(fmt.Sprint("conns=", conns), func(b *testing.B) {
				library := startProduction(b, open(b), 1)
				byHand := startByHand(b, open(b))

				compare(b, events, library.contender(b, "library", conns), byHand.contender(b, "by-hand", conns))

				// The first turn opens connections and prepares statements.
				reportUsage(b, library.turns[1:], byHand.turns[1:])
			})
		}
	})
}

// What does an instance with the production setup cost while no events arrive? Metrics aren't
// scraped. The connections are those that the pool holds at the end, including any from startup.
//
// The outbox accounts for most of the round trips. The number of handlers barely matters, because
// handlers that use the same store share their polls.
func BenchmarkProductionIdle(b *testing.B) {
	onBackends(b, func(b *testing.B, open func(*testing.B) *backend) {
		b.Helper()

		// The instances have separate counters, so they can all wait at the same time.
		instances := map[int]*backend{1: open(b), 10: open(b), 100: open(b)}
		for handlers, db := range instances {
			startProduction(b, db, handlers)
		}

		// Some startup checks continue in the background.
		<-time.After(3 * time.Second)
		for _, db := range instances {
			db.trips.Store(0)
		}

		period := 2 * time.Duration(*turns) * time.Second
		<-time.After(period)

		for handlers, db := range instances {
			b.ReportMetric(float64(db.trips.Load())/period.Seconds(), fmt.Sprintf("trips/s@%d-handlers", handlers))
			b.ReportMetric(float64(len(db.sessionIDs(b))), fmt.Sprintf("conns@%d-handlers", handlers))
		}
	})
}

// labelService inserts a label and publishes a message for each event.
type labelService struct {
	db          *backend
	outboxTable string
	events      feed

	// sent counts the events so far, and turns holds what an event used in each turn.
	sent  int
	turns []usage

	// mu guards arrivals, which counts this turn's forwarded messages by their event's ID.
	mu       sync.Mutex
	arrivals map[string]int
}

func newLabelService(db *backend, outboxTable string) *labelService {
	return &labelService{db: db, outboxTable: outboxTable, events: make(feed), arrivals: map[string]int{}}
}

// startProduction runs the production setup. Only the first of its handlers receives events.
func startProduction(b *testing.B, db *backend, handlers int) *labelService {
	b.Helper()
	const retention = 30 * 24 * time.Hour

	s := newLabelService(db, "idempotency_outbox")
	idem, err := idempotency.New(db.store,
		idempotency.WithSubscriberPrefix(""),
		idempotency.WithOrderingKey("order_id"),
		idempotency.WithRetention(retention),
		idempotency.WithOutgoingIDs(),
		idempotency.WithPause())
	require.NoError(b, err)
	metrics.For(idem)
	publisher, err := outbox.Open(b.Context(), idem, publishFunc(s.arrive))
	require.NoError(b, err)

	handle := func(msg *message.Message) error {
		if err := db.execJoined(msg.Context(), db.sql.insertLabel, msg.UUID); err != nil {
			return err
		}
		return publisher.Publish("labels", message.NewMessageWithContext(msg.Context(), watermill.NewUUID(), msg.Payload))
	}

	router, err := message.NewRouter(message.RouterConfig{}, watermill.NopLogger{})
	require.NoError(b, err)
	idem.Install(router)

	router.AddConsumerHandler("shipping", "orders", parking.Wrap(s.events), handle)
	for i := range handlers - 1 {
		name := fmt.Sprint("shipping-", i)
		router.AddConsumerHandler(name, name, parking.Wrap(make(feed)), handle)
	}

	stopped := make(chan error, 1)
	go func() { stopped <- router.Run(b.Context()) }()
	await.Receive(b, router.Running())
	b.Cleanup(func() { require.NoError(b, errors.Join(router.Close(), <-stopped, publisher.Shutdown())) })
	return s
}

func labelCreated(event *message.Message, eventID string) *message.Message {
	created := message.NewMessageWithContext(event.Context(), watermill.NewUUID(), event.Payload)
	created.Metadata.Set(idempotency.EventIDMetadata, eventID)
	created.Metadata.Set("order_id", event.UUID)
	return created
}

// contender measures each turn, and checks that every event led to one row and one message.
func (s *labelService) contender(b *testing.B, name string, atOnce int) contender {
	b.Helper()
	load := process(b, name, atOnce, random(s.send))

	return contender{name, func(events int) time.Duration {
		var took time.Duration
		used := s.db.measure(b, events, func() {
			took = load.take(events)
			await.Value(b, events, s.arrived)
			await.Value(b, 0, func() int { return s.db.number(b, "select count(*) from "+s.outboxTable) })
		})
		s.turns = append(s.turns, used)

		s.sent += events
		require.Equal(b, s.sent, s.db.number(b, "select count(*) from label"), "%s has lost events", name)
		s.checkArrivals(b)
		return took
	}}
}

// send gives each message its own context, as a broker's subscriber does.
func (s *labelService) send(ctx context.Context, eventID string) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	msg := message.NewMessageWithContext(ctx, eventID, payload)
	msg.Metadata.Set("order_id", eventID)
	return s.events.deliver(msg)
}

func (s *labelService) arrive(_ string, messages ...*message.Message) error {
	s.mu.Lock()
	defer s.mu.Unlock()

	for _, msg := range messages {
		if string(msg.Payload) != string(payload) {
			return errors.New("the payload has changed")
		}
		s.arrivals[msg.Metadata.Get("order_id")]++
	}
	return nil
}

func (s *labelService) arrived() int {
	s.mu.Lock()
	defer s.mu.Unlock()

	return len(s.arrivals)
}

func (s *labelService) checkArrivals(b *testing.B) {
	b.Helper()
	s.mu.Lock()
	defer s.mu.Unlock()

	for eventID, copies := range s.arrivals {
		if copies != 1 {
			b.Fatalf("the message of event %s arrived %d times", eventID, copies)
		}
	}
	clear(s.arrivals)
}
