package bench

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/brokers"
)

const (
	mostAtOnce = 32
	kafkaTurn  = 10 * mostAtOnce
)

// work is what a handler does for its events.
type work struct {
	name string
	// hot makes all events update one row. Otherwise each inserts its own.
	hot bool
	// wait is how long each event waits for another service.
	wait time.Duration
}

// How much faster is a consumer of one Kafka partition that is idempotent, and gets several events at once or in batches? The plain
// consumer is watermill-kafka's, with a transaction of its own.
func BenchmarkKafka(b *testing.B) {
	for _, w := range []work{{name: "row"}, {name: "hot", hot: true}, {name: "wait", wait: 5 * time.Millisecond}} {
		b.Run("work="+w.name, func(b *testing.B) {
			compare(b, kafkaTurn, w.unprotected(b, "plain", 0, (*database).plain), w.unprotected(b, "own-table", 0, (*database).ownTable),
				w.unprotected(b, "plain", mostAtOnce, (*database).plain), w.single(b, 0), w.single(b, 4), w.single(b, mostAtOnce), w.batches(b))
		})
	}
}

// open returns a database whose statement takes one event ID, and the statement for an array of them.
func (w work) open(b *testing.B, conns int) (db *database, writeAll string) {
	b.Helper()
	db = setup(b, max(1, conns), 0)
	if !w.hot {
		return db, "insert into " + db.schema + ".label select unnest($1::text[])"
	}
	_, err := db.pool.Exec(b.Context(), "create table "+db.schema+".total as select 0 as n, '' as last_event")
	require.NoError(b, err)
	db.write = "update " + db.schema + ".total set n = n + 1, last_event = $1"
	return db, "update " + db.schema + ".total set n = n + cardinality($1::text[]), last_event = $1[1]"
}

// unprotected has no middleware. If atOnce is 0, the subscriber is that of watermill-kafka.
func (w work) unprotected(b *testing.B, name string, atOnce int, handle func(*database, context.Context, string) error) contender {
	b.Helper()
	db, _ := w.open(b, atOnce)
	return serve(b, fmt.Sprint(name, "-", max(1, atOnce)), brokers.Kafka(1, atOnce), kafkaTurn, unprotected,
		after(w.wait, func(ctx context.Context, eventID string) error { return handle(db, ctx, eventID) }))
}

// single has the middleware and an ordinary handler.
func (w work) single(b *testing.B, atOnce int) contender {
	b.Helper()
	db, _ := w.open(b, atOnce)
	return serve(b, fmt.Sprint("at-once-", max(1, atOnce)), brokers.Kafka(1, atOnce), kafkaTurn, protected(b, db.store), after(w.wait, db.joined))
}

// batches has a batch handler. If that does not wait, its turns are longer, because one turn of the others would be a single batch.
func (w work) batches(b *testing.B) contender {
	b.Helper()
	db, writeAll := w.open(b, mostAtOnce)
	times := 20
	if w.wait > 0 {
		times = 1
	}
	c := serveWith(b, "batch", brokers.Kafka(1, batchSize), times*kafkaTurn, func(router *message.Router, topic string, subscriber message.Subscriber) {
		install(b, router, db.store)
		idempotency.AddBatchHandler(router, "create-labels", topic, subscriber, func(msgs []*message.Message) error {
			ids := make([]string, len(msgs))
			for i, msg := range msgs {
				if ids[i] = msg.UUID; w.wait > 0 {
					<-time.After(w.wait)
				}
			}
			_, err := db.store.DB().Exec(msgs[0].Context(), writeAll, ids)
			return err
		})
	})
	return contender{c.name, func(events int) time.Duration { return c.take(times*events) / time.Duration(times) }}
}

// after returns a handler that waits first.
func after(wait time.Duration, handler func(ctx context.Context, eventID string) error) func(ctx context.Context, eventID string) error {
	return func(ctx context.Context, eventID string) error {
		if wait > 0 {
			<-time.After(wait)
		}
		return handler(ctx, eventID)
	}
}

// How much faster is a replay because the store reads first?
func BenchmarkReplay(b *testing.B) {
	const events = 3 * kafkaTurn
	replay := func(name, subscriberID string, wrap func(idempotency.Store) idempotency.Store) contender {
		db := setup(b, mostAtOnce, 0)
		require.NoError(b, db.middleware(b)(b.Context(), "model"))
		_, err := db.pool.Exec(b.Context(), fmt.Sprintf(`insert into %[1]s.idempotency_claim (subscriber_id, event_id, topic, fingerprint)
			select %[2]s, i, topic, fingerprint from %[1]s.idempotency_claim, generate_series(0, %[3]d) i;
			analyze %[1]s.idempotency_claim`, db.schema, subscriberID, events*(*turns+1)))
		require.NoError(b, err)
		return serve(b, name, brokers.Kafka(1, mostAtOnce), events, protected(b, wrap(db.store)), func(context.Context, string) error {
			return errors.New("the event is not a duplicate")
		})
	}
	compare(b, events,
		replay("insert-first", "i", func(store idempotency.Store) idempotency.Store { return loneDuplicates{store} }),
		replay("read-first", "subscriber_id", func(store idempotency.Store) idempotency.Store { return store }))
}

// loneDuplicates gives each event a subscriber of its own, so the store never sees a replay.
type loneDuplicates struct{ idempotency.Store }

func (s loneDuplicates) Claim(ctx context.Context, c idempotency.Claim) (idempotency.Tx, *idempotency.Record, error) {
	c.SubscriberID = c.EventID
	return s.Store.Claim(ctx, c)
}
