package replay_test

import (
	"bytes"
	"context"
	"database/sql"
	"encoding/json"
	"fmt"
	"io"
	"iter"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/leaktest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/postgres"
	"github.com/watermill-idempotency/idempotency/replay"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

func TestMain(m *testing.M) { leaktest.Main(m) }

const (
	handler = "shipping.label"

	schema = `create table customer (id int primary key, cents bigint not null);
		create table label (id bigint generated always as identity primary key, event_id text not null unique, customer int, cents int, balance bigint);
		create table item (label_id bigint not null references label on delete cascade, event_id text not null, sku text);
		create table last_order (customer int primary key, cents int, note text)`

	// A label's balance depends on the order of its customer's events.
	createLabel = `with c as (insert into customer values ($2, $3::int) on conflict (id) do update set cents = customer.cents + $3::int returning cents),
		l as (insert into label (event_id, customer, cents, balance) select $1, $2, $3::int, cents from c returning id),
		o as (insert into last_order values ($2, $3::int) on conflict (customer) do update set cents = $3::int)
		insert into item select id, $1, 'box' from l`

	resetCustomers = `update customer c set cents = c.cents - r.cents
		from (select customer, sum(cents) cents from removed_label group by 1) r where r.customer = c.id`

	// allTables are the flags that createLabel needs.
	allTables = " --table label --table item --overwrites last_order --undo-sql RESET"
	whole     = "--since SINCE --yes" + allTables
	rebuild   = "--rebuild --yes --table label --table item --table customer --table last_order"
)

type order struct{ Customer, Cents int }

// shop is a service, with its database and an archive of its events.
type shop struct {
	t    *testing.T
	pool *pgxpool.Pool
	log  logtest.Log

	store idempotency.Store
	exec  func(ctx context.Context, query string, args ...any) error

	archive []*message.Message
	since   string

	// statement is what the default handler runs. The bad release multiplies the cents by 100.
	statement string
	isBad     bool

	// before runs at the start of the default handler, and addHandlers replaces that handler.
	before      func(msg *message.Message) error
	addHandlers func(router *message.Router, sub message.Subscriber)

	// awaited is a count that has to reach 0 before the service stops.
	awaited string

	options   []idempotency.Option
	publisher message.Publisher
	published counter
}

func newShop(t *testing.T) *shop {
	t.Helper()

	config := pgtest.Config(t, 4)
	config.ConnConfig.RuntimeParams["search_path"] = pgtest.Schema(t)
	s := &shop{t: t, statement: createLabel}
	s.connect(config)
	s.sql(schema)
	return s
}

func (s *shop) connect(config *pgxpool.Config) {
	s.pool = pgtest.Open(s.t, config)

	store, err := postgres.Open(s.t.Context(), s.pool)
	require.NoError(s.t, err)
	s.store = store
	s.exec = func(ctx context.Context, query string, args ...any) error {
		_, err := store.DB().Exec(ctx, query, args...)
		return err
	}
}

func (s *shop) useSQLStore() {
	db := sql.OpenDB(stdlib.GetConnector(*s.pool.Config().ConnConfig))
	s.t.Cleanup(func() { _ = db.Close() })

	store, err := sqlstore.Open(s.t.Context(), db, sqlstore.PostgreSQL())
	require.NoError(s.t, err)
	s.t.Cleanup(func() { _ = store.DB().Close() })
	s.store = store
	s.exec = func(ctx context.Context, query string, args ...any) error {
		_, err := store.DB().ExecContext(ctx, query, args...)
		return err
	}
}

// incident processes three events correctly, six with the bug, and three more with the fix.
func (s *shop) incident() *shop {
	s.receive(3)
	s.since = s.now()
	s.isBad = true
	s.receive(6)
	s.isBad = false
	s.receive(3)
	return s
}

// receive runs the service for n new events.
func (s *shop) receive(n int) {
	for range n {
		i := len(s.archive)
		s.archive = append(s.archive, newOrder(fmt.Sprintf("o-%02d", i), order{Customer: i % 2, Cents: i + 1}))
	}
	s.deliver(s.archive[len(s.archive)-n:]...)
}

func newOrder(id string, o order) *message.Message {
	msg := message.NewMessage(id, fmt.Appendf(nil, `{"Customer":%d,"Cents":%d}`, o.Customer, o.Cents))
	msg.Metadata.Set("customer", fmt.Sprint(o.Customer))
	return msg
}

// deliver runs the service until it has acked the messages.
func (s *shop) deliver(messages ...*message.Message) {
	s.t.Helper()

	broker := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, watermill.NopLogger{})
	router, shutDown := s.router(broker)
	defer shutDown()

	stopped := make(chan error, 1)
	go func() { stopped <- router.Run(s.t.Context()) }()
	await.Receive(s.t, router.Running())

	for _, msg := range messages {
		require.NoError(s.t, broker.Publish("orders", msg))
	}
	if s.awaited != "" {
		await.Value(s.t, "0", func() string { return s.value(s.awaited) })
	}
	require.NoError(s.t, router.Close())
	require.NoError(s.t, await.Receive(s.t, stopped))
}

func (s *shop) router(sub message.Subscriber) (_ *message.Router, shutDown func()) {
	options := append([]idempotency.Option{
		idempotency.WithSubscriberPrefix("shipping."), idempotency.WithLogger(s.log.Logger()), idempotency.WithRetries(0),
	}, s.options...)
	idem, err := idempotency.New(s.store, options...)
	require.NoError(s.t, err)

	shutDown = func() {}
	if s.publisher != nil {
		publisher, err := outbox.Open(s.t.Context(), idem, &s.published, outbox.WithDelays())
		require.NoError(s.t, err)
		s.publisher, shutDown = publisher, func() { require.NoError(s.t, publisher.Shutdown()) }
	}

	router := message.NewDefaultRouter(s.log.Logger())
	idem.Install(router)
	if s.addHandlers != nil {
		s.addHandlers(router, sub)
	} else {
		router.AddConsumerHandler("label", "orders", sub, s.handle)
	}
	return router, shutDown
}

func (s *shop) use(middleware ...message.HandlerMiddleware) {
	s.addHandlers = func(router *message.Router, sub message.Subscriber) {
		router.AddMiddleware(middleware...)
		router.AddConsumerHandler("label", "orders", sub, s.handle)
	}
}

// asAnotherHandler runs a statement in the transaction of another handler's event.
func (s *shop) asAnotherHandler(statement string) {
	s.sql("insert into idempotency_claim (subscriber_id, event_id, topic) values ('shipping.cancel', 'c', 't'); " + statement)
}

func (s *shop) handle(msg *message.Message) error {
	if s.before != nil {
		if err := s.before(msg); err != nil {
			return err
		}
	}

	var o order
	if err := json.Unmarshal(msg.Payload, &o); err != nil {
		return idempotency.Permanent(err)
	}
	return s.write(msg.Context(), o)
}

func (s *shop) write(ctx context.Context, o order) error {
	if s.isBad {
		o.Cents *= 100
	}
	key, _ := idempotency.KeyFromContext(ctx)
	return s.exec(ctx, s.statement, key.EventID, o.Customer, o.Cents)
}

func (s *shop) history(context.Context, string) iter.Seq2[*message.Message, error] {
	return func(yield func(*message.Message, error) bool) {
		for _, msg := range s.archive {
			if !yield(msg.Copy(), nil) {
				return
			}
		}
	}
}

// run runs the command for the handler, and returns its output.
func (s *shop) run(ctx context.Context, input io.Reader, line string) (string, error) {
	if strings.Contains(line, "RESET") {
		line = strings.ReplaceAll(line, "RESET", s.file(resetCustomers))
	}
	args := append([]string{handler}, strings.Fields(strings.ReplaceAll(line, "SINCE", s.since))...)

	router, shutDown := s.router(unusable{}) //nolint:contextcheck // Only the command is canceled.
	defer shutDown()

	var out bytes.Buffer
	err := replay.Run(ctx, router, args, input, &out, replay.WithHistory(s.history))
	s.t.Logf("$ replay %s\n%s%v", strings.Join(args, " "), &out, err)
	return out.String(), err
}

func (s *shop) succeeds(line string) string {
	s.t.Helper()

	out, err := s.run(s.t.Context(), nil, line)
	require.NoError(s.t, err)
	require.Empty(s.t, s.pauses())
	require.Equal(s.t, "0", s.value(`select count(*) from pg_trigger where tgrelid in (select oid from pg_class
		where relnamespace = current_schema()::regnamespace) and tgname = 'idempotency_replay'`))
	return out
}

// refuses checks that the command fails and leaves everything as it was.
func (s *shop) refuses(line, want string) string {
	s.t.Helper()

	rows, claims, pauses := s.exactRows(), s.claims(), s.pauses()
	out, err := s.run(s.t.Context(), nil, line)
	require.ErrorContains(s.t, err, want)
	require.Equal(s.t, rows, s.exactRows())
	require.Equal(s.t, claims, s.claims())
	require.Equal(s.t, pauses, s.pauses())
	return out
}

// stops checks that the command fails and leaves the replay unfinished.
func (s *shop) stops(line, want string) {
	s.t.Helper()

	_, err := s.run(s.t.Context(), nil, line)
	require.ErrorContains(s.t, err, want)
	require.ErrorContains(s.t, err, "The handlers stay paused")
	require.Contains(s.t, s.pauses(), "(paused) "+handler)
	require.Contains(s.t, s.pauses(), "(replaying) "+handler)
}

// stopAt leaves a replay unfinished, just before an event.
func (s *shop) stopAt(eventID, line string) {
	s.t.Helper()

	s.before = func(msg *message.Message) error {
		if msg.UUID == eventID {
			return io.ErrUnexpectedEOF
		}
		return nil
	}
	s.stops(line, fmt.Sprintf("stopped at the event %q: unexpected EOF", eventID))
	s.before = nil
}

func (s *shop) cli(line string) {
	s.t.Helper()

	store, ok := s.store.(operator.Store)
	require.True(s.t, ok)
	require.NoError(s.t, operator.Run(s.t.Context(), store, strings.Fields(line+" --yes"), nil, io.Discard))
}

func (s *shop) file(text string) string {
	path := filepath.Join(s.t.TempDir(), "file")
	require.NoError(s.t, os.WriteFile(path, []byte(text), 0o600))
	return path
}

func (s *shop) sql(statement string) {
	s.t.Helper()

	_, err := s.pool.Exec(s.t.Context(), statement)
	require.NoError(s.t, err)
}

func (s *shop) value(query string) string {
	s.t.Helper()

	var value string
	require.NoError(s.t, s.pool.QueryRow(s.t.Context(), "select coalesce(("+query+")::text, '')").Scan(&value))
	return value
}

func (s *shop) table(name string) string {
	return s.value("select string_agg(t::text, ' ' order by t::text) from " + name + " t")
}

func (s *shop) exactRows() []string {
	return []string{s.table("label"), s.table("item"), s.table("customer"), s.table("last_order")}
}

// rows leaves out the generated IDs.
func (s *shop) rows() []string {
	labels := "(select l.event_id, customer, cents, balance, sku from label l left join item on label_id = id)"
	return []string{s.table(labels), s.value("select count(*) from item"), s.table("customer"), s.table("last_order")}
}

func (s *shop) claims() string {
	return s.table("(select * from idempotency_claim where subscriber_id not like '(%')")
}

func (s *shop) pauses() string {
	return s.value("select string_agg(subscriber_id, ', ' order by subscriber_id) from idempotency_claim where subscriber_id like '(%'")
}

// requireRight compares the rows with those that the archive's events leave without the bug.
func (s *shop) requireRight() {
	s.t.Helper()

	control := newShop(s.t)
	control.deliver(s.archive...)
	require.Equal(s.t, control.rows(), s.rows())
}

// unusable is a subscriber that a replay must leave alone.
type unusable struct{}

func (unusable) Subscribe(context.Context, string) (<-chan *message.Message, error) {
	return nil, io.ErrClosedPipe
}

func (unusable) Close() error { return nil }

// counter is a broker that counts its messages.
type counter struct{ atomic.Int64 }

func (c *counter) Publish(_ string, messages ...*message.Message) error {
	c.Add(int64(len(messages)))
	return nil
}

func (*counter) Close() error { return nil }

func (s *shop) now() string { return s.value("select to_json(now()) #>> '{}'") }

func anHourAgo() string { return time.Now().Add(-time.Hour).UTC().Format(time.RFC3339) }
