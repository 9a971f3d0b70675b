package outboxtest

import (
	"context"
	"database/sql"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/rewritetest"
	"github.com/watermill-idempotency/idempotency/outbox"
)

// runDelayStatements checks each dialect's SQL for delayed messages, so one driver for each is
// enough. Several scenarios use Shutdown, because it moves exactly one batch.
func runDelayStatements(t *testing.T, drivers dbtest.Drivers) {
	drivers = drivers.Only("pgx modernc MySQL-default").WithWAL()
	drivers.Run(t, dbtest.Scenarios{
		"DelaySQL/FailedStartup": rewritten(testFailedStartupIsReported),
		"DelaySQL/FailedInsert":  rewritten(testFailedInsertIsReported),
		"DelaySQL/FailedMove":    rewritten(testFailedMoveChangesNothing),
		"DelaySQL/Order":         rewritten(testBatchHasTheEarliestMessages),
		"DelaySQL/Oversized":     rewritten(testOversizedMessageMovesAlone),
		"DelaySQL/Pace":          rewritten(testBurstWaitsOnlyForItsOwnBatch),
		"DelaySQL/DueTime":       rewritten(testMessageLeavesAtItsDueTime),
	})
	drivers.Only("PostgreSQL MySQL").Run(t, dbtest.Scenarios{"DelaySQL/Lock": rewritten(testMovesTakeTurns)})
	drivers.Only("MySQL").Run(t, dbtest.Scenarios{
		"DelaySQL/PacketLimit": rewritten(testDelayedMessageMustFitInAPacket),
		"DelaySQL/SmallPacket": rewritten(testSmallMessagesFitInASmallPacket),
		"DelaySQL/RowsRead":    rewritten(testMoveReadsFewRows),
	})
}

// schedulerStatements matches what the scheduler runs to find and move messages.
const schedulerStatements = `_delayed|last_insert|^select id from \S+_lease`

// century is a delay that's pending on both the simulated clock and the database's.
const century = 100 * 365 * 24 * time.Hour

// rewrittenOutbox has a pool whose statements a scenario can change, and a plain one for its checks.
type rewrittenOutbox struct {
	driver dbtest.Driver
	pool   *rewritetest.Pool
	db     *sql.DB
	broker *Broker
	log    logtest.Log
}

func rewritten(scenario func(t *testing.T, o *rewrittenOutbox)) func(t *testing.T, d dbtest.Driver) {
	return func(t *testing.T, d dbtest.Driver) {
		d.Simulate(t, func(t *testing.T) {
			source, _ := d.EmptySource(t)
			db := dbtest.OpenDB(t, d.SQLName, source, 2)
			Hide(t, db)
			require.NoError(t, outbox.Migrate(t.Context(), db, outbox.WithDelays()))

			pool := rewritetest.Open(t, rewritetest.ConnectorFor(db.Driver(), source))
			scenario(t, &rewrittenOutbox{driver: d, pool: pool, db: db, broker: NewBroker()})
		})
	}
}

func (o *rewrittenOutbox) open(t *testing.T, opts ...outbox.Option) *outbox.Publisher {
	opts = append(opts, outbox.WithDelays(), outbox.WithLogger(o.log.Logger()))
	publisher, err := outbox.NewPublisher(t.Context(), o.pool.DB, o.broker, opts...)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, publisher.Shutdown()) })
	return publisher
}

// start returns a publisher that has just made its first poll.
func (o *rewrittenOutbox) start(t *testing.T) *outbox.Publisher {
	publisher := o.open(t)
	publisher.Start(t.Context(), nil)
	synctest.Wait()
	return publisher
}

func (o *rewrittenOutbox) storeDue(t *testing.T, publisher *outbox.Publisher, uuids ...string) {
	require.NoError(t, publisher.Publish("labels", allDelayed(t.Context(), century, uuids...)...))
	makeDue(t, o.db)
}

// forwardedWithin lets time pass, and returns the messages that have reached the broker.
func (o *rewrittenOutbox) forwardedWithin(t *testing.T, d time.Duration) []string {
	<-time.After(d)
	synctest.Wait()
	return o.broker.UUIDs(t, len(o.broker.Messages))
}

func allDelayed(ctx context.Context, by time.Duration, uuids ...string) []*message.Message {
	messages := make([]*message.Message, len(uuids))
	for i, uuid := range uuids {
		messages[i] = delayed(ctx, uuid, delay.For(by))
	}
	return messages
}

func testFailedStartupIsReported(t *testing.T, o *rewrittenOutbox) {
	open := func() error { return dbtest.ErrorOf(outbox.New(t.Context(), o.pool.DB, outbox.WithDelays())) }
	o.pool.RequireEachFailure(t, "due_at|last_insert|^delete", open)
	require.Zero(t, countDelayed(t, o.db))

	for _, table := range []string{"new_outbox", "new_outbox_delayed"} {
		o.pool.Fail(`create table .*` + table + `\b`)
		err := outbox.Migrate(t.Context(), o.pool.DB, outbox.WithName("new"), outbox.WithDelays())
		require.ErrorContains(t, err, rewritetest.Cause, table)
	}
}

// Eleven messages take two statements.
func testFailedInsertIsReported(t *testing.T, o *rewrittenOutbox) {
	publisher := o.open(t)
	uuids := Numbered("a", 11)

	o.pool.RequireEachFailure(t, "^insert|^commit", func() error {
		require.Zero(t, countDelayed(t, o.db), "a failed call has stored some of its messages")
		return publisher.Publish("labels", allDelayed(t.Context(), century, uuids...)...)
	})
	require.Equal(t, 11, countDelayed(t, o.db))

	o.pool.RequireEachFailure(t, "", func() error {
		tx, err := o.pool.BeginTx(t.Context(), nil)
		require.NoError(t, err)
		defer func() { _ = tx.Rollback() }()

		ctx := outbox.InTx(t.Context(), tx)
		mixed := slices.Concat(allDelayed(ctx, century, uuids...), allDelayed(ctx, 0, uuids...))
		if err := publisher.Publish("labels", mixed...); err != nil {
			return err
		}
		return tx.Commit()
	})
	require.Equal(t, 22, countDelayed(t, o.db))
	require.Equal(t, 11, dbtest.SelectInt(t, o.db, "select count(*) from idempotency_outbox"))

	err := publisher.Publish("labels", allDelayed(outbox.InTx(t.Context(), o.db), century, "a")...)
	require.ErrorIs(t, err, idempotency.ErrNoTx)
	require.Empty(t, o.forwardedWithin(t, 0))
	require.Empty(t, o.log.All())
}

func testFailedMoveChangesNothing(t *testing.T, o *rewrittenOutbox) {
	publisher := o.start(t)
	for n := 1; ; n++ {
		o.storeDue(t, publisher, "1", "2")

		failed := o.pool.FailNth(n, schedulerStatements, func() { require.NoError(t, publisher.Shutdown()) })
		if failed == "" {
			require.Greater(t, n, 3)
			return
		}

		require.Equal(t, 2, countDelayed(t, o.db), failed)
		require.Len(t, o.log.With("cannot check for delayed messages", rewritetest.Cause), n, failed)
		publisher = o.start(t)
		require.Equal(t, []string{"1", "2"}, o.forwardedWithin(t, pollInterval), failed)
	}
}

func testBatchHasTheEarliestMessages(t *testing.T, o *rewrittenOutbox) {
	publisher := o.start(t)
	uuids := Numbered("a", 105)
	o.storeDue(t, publisher, uuids...)
	lastID := dbtest.SelectInt(t, o.db, "select max(id) from idempotency_outbox_delayed")
	dbtest.ExecuteAll(t, o.db, fmt.Sprint("update idempotency_outbox_delayed set due_at = '1999-01-01' where id = ", lastID))

	require.NoError(t, publisher.Shutdown())

	require.Equal(t, slices.Concat(uuids[104:], uuids[:99]), o.forwardedWithin(t, 0))
	require.Equal(t, 5, countDelayed(t, o.db))
}

func testOversizedMessageMovesAlone(t *testing.T, o *rewrittenOutbox) {
	publisher := o.start(t)
	o.storeDue(t, publisher, "1", "2")

	// The database exaggerates the sizes, since real messages of 8 MiB take seconds under -race.
	o.pool.On("_delayed", strings.NewReplacer("length(envelope)", "length(envelope) * 1000000").Replace)
	require.NoError(t, publisher.Shutdown())

	require.Equal(t, []string{"1"}, o.forwardedWithin(t, 0))
}

// A burst's first batch has ten messages, and the rest wait for as long as one of those is in flight.
func testBurstWaitsOnlyForItsOwnBatch(t *testing.T, o *rewrittenOutbox) {
	byUUID := outbox.WithKey(func(_ string, msg *message.Message) string { return msg.UUID })
	box := Open(t, o.db)

	for slow, waiting := range map[string]int{"a0": 2, "a9": 2, "earlier": 0} {
		o.broker.Refuse = func(msg *message.Message) error {
			if msg.UUID == slow {
				<-time.After(900 * time.Millisecond)
			}
			return nil
		}
		Publish(t, o.db, box, "earlier")
		publisher := o.open(t, byUUID)
		o.storeDue(t, publisher, Numbered("a", 12)...)

		publisher.Start(t.Context(), nil)

		forwarded := o.forwardedWithin(t, 800*time.Millisecond)
		require.Equal(t, waiting, countDelayed(t, o.db), slow)
		require.NoError(t, publisher.Shutdown())
		require.Len(t, append(forwarded, o.forwardedWithin(t, 0)...), 13)
	}
}

func testMessageLeavesAtItsDueTime(t *testing.T, o *rewrittenOutbox) {
	const ms = time.Millisecond
	type clock struct{ skew, lateness time.Duration }
	clocks := []clock{{-time.Hour - 400*ms, 900 * ms}, {0, 500 * ms}, {time.Hour + 400*ms, 100 * ms}}
	if o.driver.Is("SQLite") {
		clocks = []clock{{}}
	}

	// The lease table has a real time in it, which has to be in the past.
	<-time.After(time.Until(time.Date(2090, 1, 1, 13, 0, 0, 0, time.UTC)))

	for _, clock := range clocks {
		var statements atomic.Int64
		o.pool.Rewrite(func(statement string) string {
			if strings.Contains(statement, "_delayed") {
				statements.Add(1)
			}
			now := time.Now().Add(clock.skew).UTC().Format("2006-01-02 15:04:05.000000")
			return strings.NewReplacer(
				"statement_timestamp()", "timestamptz '"+now+"Z'",
				"utc_timestamp(6)", "timestamp '"+now+"'",
				"'now'", "'"+now+"'",
			).Replace(statement)
		})

		// With this start, no regular poll coincides with the due time.
		second := time.Now().Truncate(time.Second).Add(time.Second)
		<-time.After(time.Until(second) + 750*ms)
		publisher := o.start(t)
		dueAt := second.Add(3999 * ms).In(time.FixedZone("west", -9*60*60))
		require.NoError(t, publisher.Publish("labels",
			delayed(t.Context(), "distant", delay.For(century)), delayed(t.Context(), "due", delay.Until(dueAt))))

		statements.Store(0)
		require.Empty(t, o.forwardedWithin(t, 2*time.Second), clock)
		require.EqualValues(t, 2, statements.Load(), "an idle check takes one statement")
		require.Empty(t, o.forwardedWithin(t, time.Until(dueAt)+clock.lateness), clock)
		require.Equal(t, []string{"due"}, o.forwardedWithin(t, 2*ms), clock)
		require.NoError(t, publisher.Shutdown())
	}
}

// A second instance tries to move the messages just as the first is about to list them.
func testMovesTakeTurns(t *testing.T, o *rewrittenOutbox) {
	first, second := o.start(t), o.start(t)
	o.storeDue(t, first, "1", "2")
	impatient := strings.NewReplacer("lock_timeout = '5s'", "lock_timeout = '1ms'", "for update", "for update nowait")

	var secondErr error
	o.pool.On("order by due_at, id limit", func(statement string) string {
		o.pool.Rewrite(impatient.Replace)
		secondErr = second.Shutdown()
		o.pool.Reset()
		return statement
	})
	require.NoError(t, first.Shutdown())

	require.NoError(t, secondErr)
	require.Len(t, o.log.With("cannot check for delayed messages"), 1, "the second instance didn't have to wait")
	require.Equal(t, []string{"1", "2"}, o.forwardedWithin(t, 0))
}

func testDelayedMessageMustFitInAPacket(t *testing.T, o *rewrittenOutbox) {
	o.pool.Rewrite(strings.NewReplacer("@@max_allowed_packet", "5000").Replace)
	publisher := o.open(t)
	tx, err := o.pool.BeginTx(t.Context(), nil)
	require.NoError(t, err)
	defer func() { require.NoError(t, tx.Rollback()) }()

	for _, ctx := range []context.Context{t.Context(), outbox.InTx(t.Context(), tx)} {
		err := publisher.Publish("labels", allDelayed(ctx, century, "small", strings.Repeat("x", 5000))...)
		require.ErrorContains(t, err, "max_allowed_packet")
	}
}

// Each message fits in a packet, but no two do.
func testSmallMessagesFitInASmallPacket(t *testing.T, o *rewrittenOutbox) {
	o.pool.Rewrite(strings.NewReplacer("@@max_allowed_packet", "5000").Replace)
	publisher := o.start(t)
	tx, err := o.pool.BeginTx(t.Context(), nil)
	require.NoError(t, err)
	inTx := outbox.InTx(t.Context(), tx)
	want := Numbered("a", 9)
	immediate := make([]*message.Message, 3)
	for i := range immediate {
		immediate[i] = message.NewMessageWithContext(inTx, want[i], nil)
	}

	for _, messages := range [][]*message.Message{
		immediate, allDelayed(inTx, century, want[3:6]...), allDelayed(t.Context(), century, want[6:]...),
	} {
		for _, msg := range messages {
			msg.Payload = make([]byte, 2000)
		}
		require.NoError(t, publisher.Publish("labels", messages...))
	}
	require.NoError(t, tx.Commit())
	makeDue(t, o.db)

	require.Equal(t, want, o.broker.UUIDs(t, len(want)))
}

func testMoveReadsFewRows(t *testing.T, o *rewrittenOutbox) {
	o.pool.SetMaxOpenConns(1)
	publisher := o.start(t)
	o.storeDue(t, publisher, "1")
	for range 12 {
		dbtest.ExecuteAll(t, o.db, "insert into idempotency_outbox_delayed (due_at, envelope) select due_at, envelope from idempotency_outbox_delayed")
	}
	reads := func() (sum int) {
		for _, name := range []string{"key", "next", "prev", "rnd_next"} {
			var n int
			require.NoError(t, o.pool.QueryRowContext(t.Context(), "show session status like 'Handler_read_"+name+"'").Scan(new(string), &n))
			sum += n
		}
		return sum
	}
	before := reads()

	require.NoError(t, publisher.Shutdown())

	require.Len(t, o.broker.Messages, 100)
	require.Less(t, reads()-before, 4000, "of 4,096")
}
