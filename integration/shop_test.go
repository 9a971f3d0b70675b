package integration_test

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
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
	"github.com/watermill-idempotency/idempotency/parking"
	"github.com/watermill-idempotency/idempotency/postgres"
)

// place is what the instances of a service share, also those in other processes.
type place struct {
	Broker, Repository string
	Address            string // of the broker
	AckDeadline        time.Duration
	Server, Schema     string // of the database
	Conns              int32  // of the service's pool
	Orders, Labels     string // topics
	Partitions         int32  // of the topics on Kafka
	DeadLetters        string // a file, see [deadLetters]
}

// shop is a service that makes a label for each order. A second handler notes each label.
type shop struct {
	place
	broker
	network *network      // between the service and its database
	pool    *pgxpool.Pool // of the service
	direct  *pgxpool.Pool // of the test
	store   idempotency.Store
	write   repository
}

// setup makes a schema and topics for a test.
func setup(t *testing.T, broker string, change ...func(p *place)) *shop {
	t.Helper()
	id := strings.ToLower(rand.Text())
	p := place{
		Broker: broker, Address: address(t, brokers[broker].server), AckDeadline: 30 * time.Second,
		Repository: "pgx", Server: pgtest.URL(t), Conns: 8, Partitions: 1,
		Orders: "orders_" + id, Labels: "labels_" + id, DeadLetters: filepath.Join(t.TempDir(), "dead letters"),
	}
	if broker == watermillSQL || broker == watermillSQL4 { // which delivers nothing while an older transaction is open, such as one of another package's test
		p.Server = servers.Address(t, pgtest.URL18Variable)
	}
	for _, fn := range change {
		if fn != nil {
			fn(&p)
		}
	}
	p.Schema = pgtest.SchemaAt(t, p.Server)
	pool := pgtest.Open(t, p.config(t, 1))
	require.NoError(t, postgres.Migrate(t.Context(), pool))
	_, err := pool.Exec(t.Context(), "create table effect (handler text not null, event_id text not null, number int generated always as identity)")
	require.NoError(t, err)
	s := open(t, p)
	s.create(t, p.Orders)
	s.create(t, p.Labels)
	return s
}

// open connects to a place.
func open(t *testing.T, p place) *shop {
	t.Helper()
	s := &shop{place: p, broker: brokers[p.Broker].open(t, p), network: newNetwork()}
	config := p.config(t, p.Conns)
	s.network.connect(t, config.ConnConfig)
	s.pool, s.direct = pgtest.Open(t, config), pgtest.Open(t, p.config(t, 4))
	s.store, s.write = repositories[p.Repository](t, s.pool)
	return s
}

// config returns the configuration of a pool in the schema.
func (p place) config(t *testing.T, size int32) *pgxpool.Config {
	t.Helper()
	config, err := pgxpool.ParseConfig(p.Server)
	require.NoError(t, err)
	config.MaxConns = size
	config.ConnConfig.RuntimeParams["search_path"] = p.Schema
	return config
}

func eventIDs(n int) []string {
	ids := make([]string, n)
	for i := range ids {
		ids[i] = strconv.Itoa(i)
	}
	return ids
}

// newOrder returns an event as Watermill's publishers make it: only the UUID identifies it.
func newOrder(eventID string) *message.Message {
	payload, _ := json.Marshal(eventID)
	return message.NewMessage(eventID, payload)
}

// order publishes an order for each event ID.
func (s *shop) order(t *testing.T, eventIDs ...string) {
	t.Helper()
	messages := make([]*message.Message, len(eventIDs))
	for i, id := range eventIDs {
		messages[i] = newOrder(id)
	}
	s.publish(t, s.Orders, messages...)
}

func (s *shop) publish(t *testing.T, topic string, messages ...*message.Message) {
	t.Helper()
	publisher := s.publisher(t)
	require.NoError(t, publisher.Publish(topic, messages...))
	require.NoError(t, publisher.Close())
}

// plan says what an instance is made to suffer. The zero value is nothing.
type plan struct {
	options []idempotency.Option
	// handle runs in the handler of orders after it has written. try counts from 1 for each event.
	handle func(ctx context.Context, eventID string, try int) error
	// send runs instead of publishing a label. try counts from 1 for each event.
	send func(eventID string, try int, publish func() error) error
	// closed is closed when the router has closed the publisher of labels.
	closed chan struct{}
	// lot parks the orders that fail.
	lot *parking.Lot
}

// orders returns the subscriber of orders.
func (s *shop) orders(t *testing.T, p plan) message.Subscriber {
	t.Helper()
	if p.lot != nil {
		return p.lot.Subscriber("orders", s.subscriber(t, s.Orders))
	}
	return s.subscriber(t, s.Orders)
}

// instance is a running router.
type instance struct {
	*message.Router
	done  chan error
	once  sync.Once
	again func() *instance // starts another one, in which nothing fails
}

var quiet = idempotency.WithLogger(watermill.NopLogger{})

// newRouter returns a router without handlers.
func (s *shop) newRouter(t *testing.T) *instance {
	t.Helper()
	router, err := message.NewRouter(message.RouterConfig{}, watermill.NopLogger{})
	require.NoError(t, err)
	return &instance{Router: router, done: make(chan error, 1)}
}

// newInstance returns a router with the middleware of a usual service.
func (s *shop) newInstance(t *testing.T, store idempotency.Store, options ...idempotency.Option) *instance {
	t.Helper()
	idem, err := idempotency.New(store, append(options, quiet)...)
	require.NoError(t, err)
	poison, err := middleware.PoisonQueue(deadLetters(s.DeadLetters), "dead")
	require.NoError(t, err)

	i := s.newRouter(t)
	idem.Install(i.Router)
	i.AddMiddleware(middleware.Recoverer, poison)
	return i
}

// start starts an instance of the shop.
func (s *shop) start(t *testing.T, p plan) *instance {
	t.Helper()
	i := s.newInstance(t, s.store, p.options...)
	labels := &labelPublisher{Publisher: s.publisher(t), plan: p, tries: counter()}
	i.AddHandler("create-label", s.Orders, s.orders(t, p), s.Labels, labels, s.createLabel(p))
	i.consume(t, s, "note-label", s.Labels, func(msg *message.Message) error {
		return s.write(msg.Context(), "note-label", orderOf(msg))
	})
	i.run(t)
	i.again = func() *instance { return s.start(t, plan{}) }
	return i
}

// launch starts the instance that build returns.
func launch(t *testing.T, build func() *instance) *instance {
	t.Helper()
	i := build()
	i.run(t)
	i.again = func() *instance { return launch(t, build) }
	return i
}

// consume adds a handler without a publisher.
func (i *instance) consume(t *testing.T, s *shop, name, topic string, handler message.NoPublishHandlerFunc) {
	t.Helper()
	i.AddConsumerHandler(name, topic, s.subscriber(t, topic), handler)
}

func (s *shop) createLabel(p plan) message.HandlerFunc {
	tries := counter()
	return func(msg *message.Message) ([]*message.Message, error) {
		id := orderOf(msg)
		if err := s.write(msg.Context(), "create-label", id); err != nil {
			return nil, err
		}
		if p.handle != nil {
			if err := p.handle(msg.Context(), id, tries(id)); err != nil {
				return nil, err
			}
		}
		return []*message.Message{message.NewMessage(watermill.NewUUID(), msg.Payload)}, nil
	}
}

// orderOf returns the order that a message is about.
func orderOf(msg *message.Message) (eventID string) {
	if json.Unmarshal(msg.Payload, &eventID) != nil {
		return string(msg.Payload)
	}
	return eventID
}

// counter counts by name.
func counter() func(name string) int {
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
	plan  plan
	tries func(eventID string) int
	mu    sync.RWMutex
}

func (p *labelPublisher) Publish(topic string, messages ...*message.Message) error {
	publish := func() error {
		p.mu.RLock()
		defer p.mu.RUnlock()
		return p.Publisher.Publish(topic, messages...)
	}
	if p.plan.send == nil {
		return publish()
	}
	id := orderOf(messages[0])
	return p.plan.send(id, p.tries(id), publish)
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
		_, err = fmt.Fprintf(file, "%s: %s\n", orderOf(msg), strings.ReplaceAll(msg.Metadata[middleware.ReasonForPoisonedKey], "\n", "; "))
	}
	return errors.Join(err, file.Close())
}

func (deadLetters) Close() error { return nil }

// run runs the router until stop or the end of the test.
func (i *instance) run(t *testing.T) {
	t.Helper()
	go func() { i.done <- i.Run(context.WithoutCancel(t.Context())) }()
	select {
	case <-i.Running():
	case err := <-i.done:
		require.FailNow(t, "the router did not start", "%v", err)
	}
	t.Cleanup(func() { i.stop(t) })
}

// stop closes the router, as a service does at a deployment.
func (i *instance) stop(t *testing.T) {
	t.Helper()
	i.once.Do(func() {
		require.NoError(t, i.Close())
		require.NoError(t, <-i.done)
	})
}

// effects counts what is committed, by handler and event.
func (s *shop) effects(t *testing.T) map[string]int {
	t.Helper()
	return s.counts(t, "select handler || ' ' || event_id, count(*) from effect group by 1")
}

func (s *shop) counts(t *testing.T, query string) map[string]int {
	t.Helper()
	counts := make(map[string]int)
	var name string
	var n int
	rows, _ := s.direct.Query(t.Context(), query)
	_, err := pgx.ForEachRow(rows, []any{&name, &n}, func() error {
		counts[name] = n
		return nil
	})
	require.NoError(t, err)
	return counts
}

func (s *shop) count(t *testing.T, query string, args ...any) (n int) {
	t.Helper()
	require.NoError(t, s.direct.QueryRow(t.Context(), query, args...).Scan(&n))
	return n
}

// requireProcessedOnce waits until each event has one label, and stops the instance. If the broker would redeliver something,
// another instance gets it, and the effects must stay the same.
func (s *shop) requireProcessedOnce(t *testing.T, i *instance, eventIDs ...string) {
	t.Helper()
	s.requireOnce(t, i, []string{"create-label", "note-label"}, eventIDs)
}

func (s *shop) requireOnce(t *testing.T, i *instance, handlers, eventIDs []string) {
	t.Helper()
	want := make(map[string]int)
	for _, handler := range handlers {
		for _, id := range eventIDs {
			want[handler+" "+id] = 1
		}
	}
	await(t, want, func() map[string]int { return s.effects(t) })
	await(t, 0, func() int { return s.count(t, "select count(*) from idempotency_produced_message") })
	i.stop(t)

	for starts := 0; s.unacked(t, s.Orders)+s.unacked(t, s.Labels) > 0; i.stop(t) {
		starts++
		require.Less(t, starts, 20, "the broker keeps redelivering")
		i = i.again()
		await(t, 0, func() int { return s.unacked(t, s.Orders) + s.unacked(t, s.Labels) })
		<-time.After(time.Duration(starts) * 100 * time.Millisecond) // RabbitMQ does not count what the instance is still busy with
	}
	require.Equal(t, want, s.effects(t))
}

// deadLetters returns what was dead-lettered, as "event: reason", in alphabetical order.
func (s *shop) deadLetters(t *testing.T) []string {
	t.Helper()
	content, err := os.ReadFile(s.DeadLetters)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	require.NoError(t, err)
	letters := strings.Split(strings.TrimSpace(string(content)), "\n")
	slices.Sort(letters)
	return letters
}
