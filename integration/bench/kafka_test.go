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

// How much faster is a consumer of one Kafka partition that is idempotent and gets several events at once? Its handler writes a row, and
// may wait for another service first. The plain consumer is watermill-kafka's, with a transaction of its own.
func BenchmarkKafka(b *testing.B) {
	for _, wait := range []time.Duration{0, 5 * time.Millisecond} {
		b.Run(fmt.Sprintf("wait=%v", wait), func(b *testing.B) {
			contenders := []contender{
				serve(b, "plain", brokers.Kafka(1, 0), kafkaTurn, unprotected, after(wait, setup(b, 1, 0).plain)),
				serve(b, "unprotected-32", brokers.Kafka(1, mostAtOnce), kafkaTurn, unprotected, after(wait, setup(b, mostAtOnce, 0).plain)),
			}
			for _, atOnce := range []int{0, 8, mostAtOnce} {
				db, name := setup(b, max(1, atOnce), 0), fmt.Sprint("at-once-", max(1, atOnce))
				contenders = append(contenders, serve(b, name, brokers.Kafka(1, atOnce), kafkaTurn, protected(b, db.store), after(wait, db.joined)))
			}
			if wait == 0 {
				contenders = append(contenders, setup(b, mostAtOnce, 0).pgbench(b, mostAtOnce))
			}
			compare(b, kafkaTurn, contenders...)
		})
	}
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

// What does it cost that all events update one row? More events at once only wait for each other.
func BenchmarkHotRow(b *testing.B) {
	hot := func(conns int) *database {
		db := setup(b, conns, 0)
		_, err := db.pool.Exec(b.Context(), "create table "+db.schema+".total as select 0 as n, '' as last_event")
		require.NoError(b, err)
		db.write = "update " + db.schema + ".total set n = n + 1, last_event = $1"
		return db
	}
	contenders := []contender{serve(b, "plain", brokers.Kafka(1, 0), kafkaTurn, unprotected, hot(1).plain)}
	for _, atOnce := range []int{2, 4, 8, mostAtOnce} {
		db := hot(atOnce)
		contenders = append(contenders, serve(b, fmt.Sprint("at-once-", atOnce), brokers.Kafka(1, atOnce), kafkaTurn, protected(b, db.store), db.joined))
	}
	compare(b, kafkaTurn, contenders...)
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
