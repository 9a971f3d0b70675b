package shoptest

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/nettest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
	"github.com/watermill-idempotency/idempotency/parking"
	"github.com/watermill-idempotency/idempotency/postgres"
)

// Place is what the instances of a service share, also those in other processes.
type Place struct {
	Adapter        Adapter
	Repository     string
	Address        string // of the broker
	AckDeadline    time.Duration
	Server, Schema string // of the database
	Conns          int32  // of the service's pool
	Orders, Labels string // topics
	Partitions     int32  // of the topics on Kafka
	DeadLetterFile string
	WillCrash      bool // in a process that kills itself
}

// Shop is a service that makes a label for each order. A second handler notes each label.
type Shop struct {
	Place
	Broker
	Network nettest.Network // between the service and its database
	wire    pgtest.Wire
	Pool    *pgxpool.Pool // of the service
	Direct  *pgxpool.Pool // of the test
	Store   idempotency.Store
	Write   repository
}

// Setup makes a schema and topics for a test.
func Setup(t *testing.T, a Adapter, change ...func(p *Place)) *Shop {
	t.Helper()
	id := strings.ToLower(rand.Text())
	p := Place{
		Adapter: a, AckDeadline: 30 * time.Second,
		Repository: "pgx", Server: pgtest.URL(t), Conns: 8, Partitions: 1,
		Orders: "orders_" + id, Labels: "labels_" + id, DeadLetterFile: filepath.Join(t.TempDir(), "dead letters"),
	}
	if a.Server != "" {
		p.Address = servers.Address(t, addresses[a.Server])
	}
	for _, fn := range change {
		if fn != nil {
			fn(&p)
		}
	}
	p.Schema = pgtest.SchemaAt(t, p.Server)
	pool := pgtest.Open(t, p.Config(t, 1))
	require.NoError(t, postgres.Migrate(t.Context(), pool))
	_, err := pool.Exec(t.Context(), "create table effect (handler text not null, event_id text not null, number int generated always as identity)")
	require.NoError(t, err)
	s := open(t, p)
	s.Create(t, p.Orders)
	s.Create(t, p.Labels)
	return s
}

// open connects to a place.
func open(t *testing.T, p Place) *Shop {
	t.Helper()
	s := &Shop{Place: p, Broker: p.Adapter.Open(t, p)}
	config := p.Config(t, p.Conns)
	s.Network.Upstream = s.wire.Config(t, 1).ConnConfig.DialFunc
	config.ConnConfig.DialFunc = s.Network.DialContext
	s.Pool, s.Direct = pgtest.Open(t, config), pgtest.Open(t, p.Config(t, 4))
	s.Store, s.Write = repositories[p.Repository](t, s.Pool)
	return s
}

// Config returns the configuration of a pool in the schema.
func (p Place) Config(t *testing.T, size int32) *pgxpool.Config {
	t.Helper()
	config, err := pgxpool.ParseConfig(p.Server)
	require.NoError(t, err)
	config.MaxConns = size
	config.ConnConfig.RuntimeParams["search_path"] = p.Schema
	return config
}

// EventIDs returns the numbers below n.
func EventIDs(n int) []string {
	ids := make([]string, n)
	for i := range ids {
		ids[i] = strconv.Itoa(i)
	}
	return ids
}

// NewOrder returns an event as Watermill's publishers make it: only the UUID identifies it.
func NewOrder(eventID string) *message.Message {
	payload, _ := json.Marshal(eventID)
	return message.NewMessage(eventID, payload)
}

// Order publishes an order for each event ID.
func (s *Shop) Order(t *testing.T, eventIDs ...string) {
	t.Helper()
	messages := make([]*message.Message, len(eventIDs))
	for i, id := range eventIDs {
		messages[i] = NewOrder(id)
	}
	s.Publish(t, s.Orders, messages...)
}

// Publish sends messages with a publisher of its own.
func (s *Shop) Publish(t *testing.T, topic string, messages ...*message.Message) {
	t.Helper()
	publisher := s.Publisher(t)
	require.NoError(t, publisher.Publish(topic, messages...))
	require.NoError(t, publisher.Close())
}

// Plan says what an instance is made to suffer. The zero value is nothing.
type Plan struct {
	Options []idempotency.Option
	// Handle runs in the handler of orders after it has written. try counts from 1 for each event.
	Handle func(ctx context.Context, eventID string, try int) error
	// Send runs instead of publishing a label. try counts from 1 for each event.
	Send func(eventID string, try int, publish func() error) error
	// closed is closed when the router has closed the publisher of labels.
	closed chan struct{}
	// lot parks the orders that fail.
	lot *parking.Lot
}

// orders returns the subscriber of orders.
func (s *Shop) orders(t *testing.T, p Plan) message.Subscriber {
	t.Helper()
	if p.lot != nil {
		return p.lot.Subscriber("orders", s.Subscriber(t, s.Orders))
	}
	return s.Subscriber(t, s.Orders)
}

// Instance is a running router.
type Instance struct {
	*message.Router
	done  chan error
	once  sync.Once
	again func() *Instance // starts another one, in which nothing fails
}

// Quiet keeps expected failures out of the output.
var Quiet = idempotency.WithLogger(watermill.NopLogger{})

// NewRouter returns a router without handlers.
func (s *Shop) NewRouter(t *testing.T) *Instance {
	t.Helper()
	router, err := message.NewRouter(message.RouterConfig{CloseTimeout: await.Patience}, watermill.NopLogger{})
	require.NoError(t, err)
	return &Instance{Router: router, done: make(chan error, 1)}
}

// NewInstance returns a router with the middleware of a usual service.
func (s *Shop) NewInstance(t *testing.T, store idempotency.Store, options ...idempotency.Option) *Instance {
	t.Helper()
	idem, err := idempotency.New(store, slices.Concat([]idempotency.Option{idempotency.WithSubscriberPrefix("")}, options, []idempotency.Option{Quiet})...)
	require.NoError(t, err)
	poison, err := middleware.PoisonQueue(deadLetters(s.DeadLetterFile), "dead")
	require.NoError(t, err)

	i := s.NewRouter(t)
	idem.Install(i.Router)
	i.AddMiddleware(middleware.Recoverer, poison)
	return i
}

// Start starts an instance of the shop.
func (s *Shop) Start(t *testing.T, p Plan) *Instance {
	t.Helper()
	i := s.NewInstance(t, s.Store, p.Options...)
	labels := &labelPublisher{Publisher: s.Publisher(t), plan: p, tries: Counter()}
	i.AddHandler("create-label", s.Orders, s.orders(t, p), s.Labels, labels, s.CreateLabel(p))
	i.Consume(t, s, "note-label", s.Labels, func(msg *message.Message) error {
		return s.Write(msg.Context(), "note-label", OrderOf(msg))
	})
	i.Start(t)
	i.again = func() *Instance { return s.Start(t, Plan{}) }
	return i
}

// Launch starts the instance that build returns.
func Launch(t *testing.T, build func() *Instance) *Instance {
	t.Helper()
	i := build()
	i.Start(t)
	i.again = func() *Instance { return Launch(t, build) }
	return i
}

// Consume adds a handler without a publisher.
func (i *Instance) Consume(t *testing.T, s *Shop, name, topic string, handler message.NoPublishHandlerFunc) {
	t.Helper()
	i.AddConsumerHandler(name, topic, s.Subscriber(t, topic), handler)
}

// CreateLabel returns the handler of orders.
func (s *Shop) CreateLabel(p Plan) message.HandlerFunc {
	tries := Counter()
	return func(msg *message.Message) ([]*message.Message, error) {
		id := OrderOf(msg)
		if err := s.Write(msg.Context(), "create-label", id); err != nil {
			return nil, err
		}
		if p.Handle != nil {
			if err := p.Handle(msg.Context(), id, tries(id)); err != nil {
				return nil, err
			}
		}
		return []*message.Message{message.NewMessage(watermill.NewUUID(), msg.Payload)}, nil
	}
}

// OrderOf returns the order that a message is about.
func OrderOf(msg *message.Message) (eventID string) {
	if json.Unmarshal(msg.Payload, &eventID) != nil {
		return string(msg.Payload)
	}
	return eventID
}

// Counter counts by name.
func Counter() func(name string) int {
	var mu sync.Mutex
	counts := make(map[string]int)
	return func(name string) int {
		mu.Lock()
		defer mu.Unlock()
		counts[name]++
		return counts[name]
	}
}

// labelPublisher fails as planned. It keeps Publish and Close apart, because the adapters of Kafka, RabbitMQ and SQL have a
// data race between them.
type labelPublisher struct {
	message.Publisher
	plan  Plan
	tries func(eventID string) int
	mu    sync.RWMutex
}

func (p *labelPublisher) Publish(topic string, messages ...*message.Message) error {
	publish := func() error {
		p.mu.RLock()
		defer p.mu.RUnlock()
		return p.Publisher.Publish(topic, messages...)
	}
	if p.plan.Send == nil {
		return publish()
	}
	id := OrderOf(messages[0])
	return p.plan.Send(id, p.tries(id), publish)
}

func (p *labelPublisher) Close() error {
	if p.plan.closed != nil {
		defer close(p.plan.closed)
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.Publisher.Close()
}

// deadLetters is a publisher for PoisonQueue. It appends to a file, so that it works during outages and in other processes.
type deadLetters string

func (d deadLetters) Publish(_ string, messages ...*message.Message) error {
	file, err := os.OpenFile(string(d), os.O_APPEND|os.O_CREATE|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	for _, msg := range messages {
		_, err = fmt.Fprintf(file, "%s: %s\n", OrderOf(msg), strings.ReplaceAll(msg.Metadata[middleware.ReasonForPoisonedKey], "\n", "; "))
	}
	return errors.Join(err, file.Close())
}

func (deadLetters) Close() error { return nil }

// Start runs the router until Stop or the end of the test.
func (i *Instance) Start(t *testing.T) {
	t.Helper()
	go func() { i.done <- i.Run(context.WithoutCancel(t.Context())) }()
	select {
	case <-i.Running():
	case err := <-i.done:
		require.FailNow(t, "the router did not start", "%v", err)
	}
	t.Cleanup(func() { i.Stop(t) })
}

// Stop closes the router, as a service does at a deployment.
func (i *Instance) Stop(t *testing.T) {
	t.Helper()
	i.once.Do(func() {
		require.NoError(t, i.Close())
		require.NoError(t, <-i.done)
	})
}

// Effects counts what is committed, by handler and event.
func (s *Shop) Effects(t *testing.T) map[string]int {
	t.Helper()
	return s.Counts(t, "select handler || ' ' || event_id, count(*) from effect group by 1")
}

// Counts returns the rows of a query for names and numbers.
func (s *Shop) Counts(t *testing.T, query string) map[string]int {
	t.Helper()
	counts := make(map[string]int)
	var name string
	var n int
	rows, _ := s.Direct.Query(t.Context(), query)
	_, err := pgx.ForEachRow(rows, []any{&name, &n}, func() error {
		counts[name] = n
		return nil
	})
	require.NoError(t, err)
	return counts
}

// Count returns the number that a query selects.
func (s *Shop) Count(t *testing.T, query string, args ...any) (n int) {
	t.Helper()
	require.NoError(t, s.Direct.QueryRow(t.Context(), query, args...).Scan(&n))
	return n
}

// RequireProcessedOnce waits until each event has one label, and stops the instance. If the broker would redeliver something,
// another instance gets it, and the effects must stay the same.
func (s *Shop) RequireProcessedOnce(t *testing.T, i *Instance, eventIDs ...string) {
	t.Helper()
	s.RequireOnce(t, i, []string{"create-label", "note-label"}, eventIDs)
}

// RequireOnce is [Shop.RequireProcessedOnce] for other handlers.
func (s *Shop) RequireOnce(t *testing.T, i *Instance, handlers, eventIDs []string) {
	t.Helper()
	want := make(map[string]int)
	for _, handler := range handlers {
		for _, id := range eventIDs {
			want[handler+" "+id] = 1
		}
	}
	await.Value(t, want, func() map[string]int { return s.Effects(t) })
	await.Value(t, 0, func() int { return s.Count(t, "select count(*) from idempotency_produced_message") })
	i.Stop(t)

	// RabbitMQ does not count what an instance is still busy with, so each instance gets more time than the last.
	for pause := 100 * time.Millisecond; s.Unacked(t, s.Orders)+s.Unacked(t, s.Labels) > 0; pause *= 2 {
		require.Less(t, pause, await.Patience, "the broker keeps redelivering")
		i = i.again()
		await.Value(t, 0, func() int { return s.Unacked(t, s.Orders) + s.Unacked(t, s.Labels) })
		<-time.After(pause)
		i.Stop(t)
	}
	require.Equal(t, want, s.Effects(t))
}

// DeadLetters returns what was dead-lettered, as "event: reason", in alphabetical order.
func (s *Shop) DeadLetters(t *testing.T) []string {
	t.Helper()
	content, err := os.ReadFile(s.DeadLetterFile)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	require.NoError(t, err)
	letters := strings.Split(strings.TrimSpace(string(content)), "\n")
	slices.Sort(letters)
	return letters
}

// Exec executes a statement outside of the service.
func (s *Shop) Exec(t *testing.T, sql string) {
	t.Helper()
	_, err := s.Direct.Exec(t.Context(), sql)
	require.NoError(t, err)
}

// Age makes claims so old that an instance publishes what others have left behind.
func (s *Shop) Age(t *testing.T) {
	t.Helper()
	_, err := s.Direct.Exec(t.Context(), "update idempotency_claim set claimed_at = claimed_at - interval '1 hour'")
	require.NoError(t, err)
}
