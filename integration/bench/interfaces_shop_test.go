package bench

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/google/uuid"
	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/ordertest"
	"github.com/watermill-idempotency/idempotency/metrics"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/parking"
)

const (
	day         = 24 * time.Hour
	usualAtOnce = 8

	// shipping is the subscriber ID of the handler that gets the events.
	shipping = "shipping"
)

// shop is the database and the service that the jobs of [BenchmarkInterfaces] work on.
type shop struct {
	db    *backend
	scale int

	// bytes and random are the same stream of seeded randomness. The events share a few payloads,
	// because a large heap would let more garbage pile up.
	bytes    *rand.ChaCha8
	random   *rand.Rand
	payloads [][]byte

	// events are those that the service is about to get, atOnce at a time.
	events []orderEvent
	atOnce int

	isServing bool
	isFixed   atomic.Bool
	feed      feed
	publisher *outbox.Publisher
	stop      func()

	// arrivals has the payload size of each message that has reached the broker.
	arrivals chan int

	// filled has the names of the fixtures in the database, and targets the IDs that they've chosen.
	filled  map[string]bool
	targets map[string]string

	// outputPath names the file with the output of the latest command or page.
	outputPath string
}

type orderEvent struct {
	id      string
	key     int
	payload []byte
}

func newShop(db *backend, scale int) *shop {
	var key [32]byte
	binary.LittleEndian.PutUint64(key[:], *seed)
	bytes := rand.NewChaCha8(key)

	s := &shop{
		db: db, scale: scale, bytes: bytes, random: rand.New(bytes), atOnce: usualAtOnce,
		filled: map[string]bool{}, targets: map[string]string{},
	}

	// Most payloads have a few hundred bytes, and one in a hundred has about 20 KB.
	for i := range 100 {
		s.payloads = append(s.payloads, s.json(15_000/(i+1)+s.random.IntN(200)))
	}
	return s
}

func (s *shop) json(size int) []byte {
	return ordertest.JSON(int(s.random.Int32()), size)
}

func (s *shop) newID() string {
	return uuid.Must(uuid.NewRandomFromReader(s.bytes)).String()
}

// newEvents returns events of which the busiest of 10,000 ordering keys gets about a tenth.
func (s *shop) newEvents(n int) []orderEvent {
	keys := rand.NewZipf(s.random, 1.01, 1, 9999)

	events := make([]orderEvent, n)
	for i := range events {
		events[i] = orderEvent{id: s.newID(), key: int(keys.Uint64()), payload: s.payloads[s.random.IntN(len(s.payloads))]}
	}
	return events
}

func (e orderEvent) message(ctx context.Context) *message.Message {
	msg := message.NewMessageWithContext(ctx, e.id, e.payload)
	msg.Metadata.Set("customer", fmt.Sprint(e.key))
	return msg
}

func customerOf(msg *message.Message) string {
	return msg.Metadata.Get("customer")
}

// addHandler adds the handler [shipping] to a router.
type addHandler func(t *trial, router *message.Router, from message.Subscriber)

// serving runs the production setup until t.stop is called or the trial ends.
func serving(add addHandler, opts ...outbox.Option) step {
	return func(t *trial) {
		const retention = 30 * day

		idem, err := idempotency.New(t.db.store,
			idempotency.WithSubscriberPrefix(""),
			idempotency.WithObservers(metrics.New(t.db.store, retention).Observe),
			idempotency.WithRetention(retention),
			idempotency.WithPause())
		require.NoError(t, err)
		t.openPublisher(opts...)

		router, err := message.NewRouter(message.RouterConfig{}, watermill.NopLogger{})
		require.NoError(t, err)
		idem.Install(router)
		t.feed = make(feed)
		add(t, router, withParking(t.feed))

		ctx, cancel := context.WithCancel(t.Context())
		stopped := make(chan error, 1)
		go func() { stopped <- router.Run(ctx) }()
		t.publisher.Start(ctx, router)
		await.Receive(t, router.Running())

		publisher := t.publisher
		t.isServing = true
		t.stop = sync.OnceFunc(func() {
			t.isServing = false
			cancel()
			require.NoError(t, errors.Join(router.Close(), <-stopped, publisher.Shutdown()))
		})
		t.Cleanup(t.stop)
	}
}

func stopService(t *trial) {
	t.stop()
}

func withParking(from feed) message.Subscriber {
	return parking.Wrap(from, parking.WithKey(customerOf))
}

func (t *trial) openPublisher(opts ...outbox.Option) {
	t.arrivals = make(chan int, max(len(t.events), 1))

	var err error
	t.publisher, err = outbox.OpenPublisher(t.Context(), t.db.pool, publishFunc(t.arrive), opts...)
	require.NoError(t, err)
}

// arrive stands in for the broker's publisher.
func (t *trial) arrive(_ string, messages ...*message.Message) error {
	for _, msg := range messages {
		select {
		case t.arrivals <- len(msg.Payload):
		default:
			return errors.New("more messages have arrived than there are events")
		}
	}
	return nil
}

// awaitArrivals waits until each event's payload has reached the broker.
func awaitArrivals(t *trial) {
	var sent, arrived int
	for _, e := range t.events {
		sent += len(e.payload)
		arrived += await.Receive(t, t.arrivals)
	}
	require.Equal(t, sent, arrived, "the size of the payloads")
}

// send delivers the events and waits for their acks. As with a broker, those with the same ordering
// key take turns.
func send(t *trial) {
	var lanes errgroup.Group
	for lane := range t.atOnce {
		lanes.Go(func() error {
			for _, e := range t.events {
				if e.key%t.atOnce != lane {
					continue
				}
				if err := t.sendOne(e); err != nil {
					return err
				}
			}
			return nil
		})
	}
	require.NoError(t, lanes.Wait())
}

func (t *trial) sendOne(e orderEvent) error {
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()

	msg := e.message(ctx)
	t.feed <- msg
	select {
	case <-msg.Acked():
		return nil
	case <-msg.Nacked():
		return fmt.Errorf("event %s was nacked", e.id)
	case <-time.After(await.Patience):
		return fmt.Errorf("event %s is held", e.id)
	}
}

// publishInTx stores messages in the outbox from outside a handler.
func (t *trial) publishInTx(ctx context.Context, topic string, events []orderEvent) {
	tx, err := t.db.pool.BeginTx(ctx, nil)
	require.NoError(t, err)
	defer func() { _ = tx.Rollback() }()

	ctx = outbox.InTx(ctx, tx)
	var messages []*message.Message
	for _, e := range events {
		messages = append(messages, e.message(ctx))
	}
	require.NoError(t, t.publisher.Publish(topic, messages...))
	require.NoError(t, tx.Commit())
}

// insert adds rows to a table in bulk. Each row is a list of SQL literals.
func (t *trial) insert(tableAndColumns string, rows []string) {
	const rowsPerStatement = 5000

	for chunk := range slices.Chunk(rows, rowsPerStatement) {
		t.db.exec(t.B, "insert into "+tableAndColumns+" values ("+strings.Join(chunk, "), (")+")")
	}

	table, _, _ := strings.Cut(tableAndColumns, " ")
	t.analyze(table)
}

func (t *trial) analyze(table string) {
	for _, format := range t.db.sql.analyze {
		t.db.exec(t.B, fmt.Sprintf(format, table))
	}
}

// ago returns a time as an SQL literal.
func (t *trial) ago(age time.Duration) string {
	return "'" + time.Now().Add(-age).UTC().Format(t.db.sql.timeLayout) + "'"
}

const claimColumns = "idempotency_claim (subscriber_id, event_id, topic, fingerprint, claimed_at)"

func (t *trial) claimRow(subscriberID, eventID string, age time.Duration) string {
	return fmt.Sprintf("'%s', '%s', 'orders', '%.32s', %s", subscriberID, eventID, t.newID(), t.ago(age))
}

// claimRows returns a subscriber's claims, spread evenly from one age to a lower one.
func (t *trial) claimRows(subscriberID string, n int, oldest, newest time.Duration) []string {
	rows := make([]string, n)
	for i := range rows {
		rows[i] = t.claimRow(subscriberID, t.newID(), oldest-(oldest-newest)/time.Duration(n)*time.Duration(i))
	}
	return rows
}
