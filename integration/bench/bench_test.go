// Package bench measures what the middleware costs. Each benchmark answers one question, by a ratio:
//
//	make bench
//
// Implementations take turns of some events each, so that whatever else happens on the machine meets all of them. Compare only
// figures of one run.
//
// docs/performance.md has the main results and describes the hardware. The other results from the
// same runs are in each benchmark's comment.
package bench

import (
	"context"
	"flag"
	"fmt"
	"net"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/ordertest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/postgres"
)

// turns takes the place of b.N, for which Go would set up and run each benchmark twice. Use it with -benchtime=1x.
var turns = flag.Int("turns", 5, "the number of measured turns of each implementation")

// payload is that of each event, unless a benchmark compares sizes.
var payload = ordertest.JSON(0, 1<<10)

// contender is one of the implementations that are compared.
type contender struct {
	name string
	take func(events int) time.Duration // for a turn
}

// compare lets each contender take its turns. It reports how long the first takes for an event, and the ratio of that to each of
// the others.
func compare(b *testing.B, events int, contenders ...contender) {
	b.Helper()
	times := make([][]time.Duration, len(contenders))
	for n := range *turns + 1 {
		for i := range contenders {
			i = (i + n) % len(contenders) // nobody is always the first
			took := contenders[i].take(events)
			if n > 0 { // the first turn prepares statements
				times[i] = append(times[i], took)
			}
		}
	}
	median := func(i int) float64 {
		slices.Sort(times[i])
		return float64(times[i][*turns/2])
	}
	b.ReportMetric(median(0)/float64(events), "ns/op")
	for i, c := range contenders[1:] {
		b.ReportMetric(median(0)/median(i+1), contenders[0].name+"/"+c.name)
	}
}

// process returns a contender that gives new events to a function, some at once.
func process(b *testing.B, name string, atOnce int, fn func(ctx context.Context, eventID string) error) contender {
	b.Helper()
	next := 0
	return contender{name, func(events int) time.Duration {
		began := time.Now()
		group, ctx := errgroup.WithContext(b.Context())
		group.SetLimit(atOnce)
		for range events {
			next++
			eventID := fmt.Sprintf("event-%012d", next)
			group.Go(func() error { return fn(ctx, eventID) })
		}
		require.NoError(b, group.Wait())
		return time.Since(began)
	}}
}

// ownColumns are those of the table that a service would have without the library.
const ownColumns = "(subscriber_id varchar(150), message_id varchar(150), processed_at timestamp default now(), primary key (subscriber_id, message_id))"

// database is a schema with the tables of the store and of a handler.
type database struct {
	pool         *pgxpool.Pool
	store        *postgres.Store
	schema       string
	write, claim string
}

func setup(b *testing.B, conns int, latency time.Duration) *database {
	b.Helper()
	config := pgtest.Config(b, int32(conns)+1)
	config.ConnConfig.DialFunc = dial(latency)
	return openDatabase(b, config)
}

func openDatabase(tb testing.TB, config *pgxpool.Config) *database {
	tb.Helper()
	db := &database{pool: pgtest.Open(tb, config), schema: pgtest.Schema(tb)}
	var err error
	db.store, err = postgres.Open(tb.Context(), db.pool, postgres.WithSchema(db.schema))
	require.NoError(tb, err)
	db.exec(tb, "create table %[1]s.label (order_id text primary key); create table %[1]s.processed "+ownColumns)
	db.write = "insert into " + db.schema + ".label values ($1)"
	db.claim = "insert into " + db.schema + ".processed (subscriber_id, message_id) values ('shipping', $1) on conflict do nothing"
	return db
}

// exec formats statements with the schema, and executes them.
func (db *database) exec(tb testing.TB, statements string) {
	tb.Helper()
	_, err := db.pool.Exec(tb.Context(), fmt.Sprintf(statements, db.schema))
	require.NoError(tb, err)
}

// roundTrips counts the writes on all connections of dial.
var roundTrips atomic.Int64

func dial(latency time.Duration) func(ctx context.Context, network, address string) (net.Conn, error) {
	return func(ctx context.Context, network, address string) (net.Conn, error) {
		conn, err := new(net.Dialer).DialContext(ctx, network, address)
		return distant{conn, latency}, err
	}
}

// distant is a connection to a server that is further away.
type distant struct {
	net.Conn
	latency time.Duration
}

func (d distant) Write(data []byte) (int, error) {
	roundTrips.Add(1)
	if d.latency > 0 {
		<-time.After(d.latency)
	}
	return d.Conn.Write(data)
}

// plain runs the handler's statement in a transaction.
func (db *database) plain(ctx context.Context, eventID string) error {
	return pgx.BeginFunc(ctx, db.pool, func(tx pgx.Tx) error {
		_, err := tx.Exec(ctx, db.write, eventID)
		return err
	})
}

// ownTable is what you would write without the middleware.
func (db *database) ownTable(ctx context.Context, eventID string) error {
	return pgx.BeginFunc(ctx, db.pool, func(tx pgx.Tx) error {
		tag, err := tx.Exec(ctx, db.claim, eventID)
		if err == nil && tag.RowsAffected() == 1 {
			_, err = tx.Exec(ctx, db.write, eventID)
		}
		return err
	})
}

// joined runs the handler's statement in the event's transaction.
func (db *database) joined(ctx context.Context, eventID string) error {
	_, err := db.store.DB().Exec(ctx, db.write, eventID)
	return err
}

// middleware runs the handler's statement under the middleware.
func (db *database) middleware(b *testing.B) func(ctx context.Context, eventID string) error {
	b.Helper()
	return deliver(b, db.store, func(ctx context.Context, eventID string) ([]*message.Message, error) {
		return nil, db.joined(ctx, eventID)
	})
}

func deliver(b *testing.B, store idempotency.Store, handler func(ctx context.Context, eventID string) ([]*message.Message, error)) func(ctx context.Context, eventID string) error {
	b.Helper()
	idem, err := idempotency.New(store, idempotency.WithSubscriberID(b.Name()), idempotency.WithLogger(watermill.NopLogger{}))
	require.NoError(b, err)
	handle := idem.Middleware(func(msg *message.Message) ([]*message.Message, error) { return handler(msg.Context(), msg.UUID) })
	return func(ctx context.Context, eventID string) error {
		msg := message.NewMessageWithContext(ctx, eventID, payload)
		_, err := handle(msg)
		msg.Ack() // so that what is stored is deleted
		return err
	}
}
