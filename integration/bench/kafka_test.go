package bench

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/brokers"
)

const (
	mostAtOnce = 32
	kafkaTurn  = 10 * mostAtOnce
)

// work is what a handler does for its events.
type work struct {
	// hot makes all events update one row. Otherwise each inserts its own.
	hot bool
	// wait is how long each event waits for another service.
	wait time.Duration
	// badEvery is the distance between two events that fail, or 0.
	badEvery int
}

// How much faster is a consumer of one Kafka partition that is idempotent, and gets several events at once or in batches? The plain
// consumer is watermill-kafka's, with a transaction of its own.
func BenchmarkKafka(b *testing.B) {
	b.Run("work=row", func(b *testing.B) {
		w := work{}
		compare(b, kafkaTurn, w.plain(b, 0), w.plain(b, mostAtOnce), w.single(b, 0), w.single(b, 4), w.single(b, mostAtOnce),
			w.batches(b, "batch", mostAtOnce, 10), w.batches(b, "batch", 256, 40), w.batchesByHand(b, 256, 40),
			work{badEvery: 1000}.batches(b, "one-bad-in-1000", 256, 10), work{badEvery: 100}.batches(b, "one-bad-in-100", 256, 5),
			setup(b, mostAtOnce, 0).pgbench(b, mostAtOnce))
	})
	b.Run("work=hot", func(b *testing.B) {
		w := work{hot: true}
		compare(b, kafkaTurn, w.plain(b, 0), w.plain(b, mostAtOnce), w.single(b, 0), w.single(b, 4), w.single(b, mostAtOnce),
			w.batches(b, "batch", mostAtOnce, 10), w.batches(b, "batch", 256, 40), w.batchesByHand(b, 256, 40))
	})
	b.Run("work=wait", func(b *testing.B) {
		w := work{wait: 5 * time.Millisecond}
		compare(b, kafkaTurn, w.plain(b, 0), w.plain(b, mostAtOnce), w.single(b, 0), w.single(b, 4), w.single(b, mostAtOnce),
			w.batches(b, "batch", mostAtOnce, 1), w.batches(b, "batch", 256, 1))
	})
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

// plain has no middleware. If atOnce is 0, the subscriber is that of watermill-kafka.
func (w work) plain(b *testing.B, atOnce int) contender {
	b.Helper()
	db, _ := w.open(b, atOnce)
	return serve(b, fmt.Sprint("plain-", max(1, atOnce)), brokers.Kafka(1, atOnce), kafkaTurn, unprotected, after(w.wait, db.plain))
}

// single has the middleware and an ordinary handler.
func (w work) single(b *testing.B, atOnce int) contender {
	b.Helper()
	db, _ := w.open(b, atOnce)
	return serve(b, fmt.Sprint("at-once-", max(1, atOnce)), brokers.Kafka(1, atOnce), kafkaTurn, protected(b, db.store), after(w.wait, db.joined))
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
			analyze %[1]s.idempotency_claim`, db.schema, subscriberID, events*(b.N+1)))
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
