package outboxtest

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
	"github.com/watermill-idempotency/idempotency/outbox"
)

func runDelays(t *testing.T, drivers dbtest.Drivers) {
	drivers.WithWAL().Run(t, dbtest.Scenarios{
		"DelayCommitsWithItsHandler": testDelayCommitsWithItsHandler,
		"DelaysKeepTheirOrder/total": testDelaysKeepTheirOrder(outbox.WithKey(nil)),
		"DelaysKeepTheirOrder/keyed": testDelaysKeepTheirOrder(ByLetter),
		"DelayMayLastForCenturies":   testDelayMayLastForCenturies,
		"DelayPassesARejectedOne":    testDelayPassesARejectedOne,
		"DelaysNeedTheirTable":       simulated(testDelaysNeedTheirTable),
	})
	drivers.Only("PostgreSQL MySQL").Run(t, dbtest.Scenarios{
		"DelayPassesAnUncommittedOne": testDelayPassesAnUncommittedOne,
		"DelayIgnoresAFastClock":      simulated(testDelayIgnoresAFastClock),
	})
}

func delayed(ctx context.Context, uuid string, d delay.Delay) *message.Message {
	return message.NewMessageWithContext(delay.WithContext(ctx, d), uuid, []byte("\x00\xff'\\"))
}

func startWithDelays(t *testing.T, db *sql.DB, broker *Broker, opts ...outbox.Option) *outbox.Publisher {
	t.Helper()
	publisher, err := outbox.OpenPublisher(t.Context(), db, broker, append(opts, outbox.WithDelays())...)
	require.NoError(t, err)

	publisher.Start(context.Background(), nil)
	t.Cleanup(func() { require.NoError(t, publisher.Shutdown()) })
	return publisher
}

func countDelayed(t *testing.T, db *sql.DB) int {
	t.Helper()
	return dbtest.SelectInt(t, db, "select count(*) from idempotency_outbox_delayed")
}

// makeDue saves a test the wait for the database's clock.
func makeDue(t *testing.T, db *sql.DB) {
	t.Helper()
	dbtest.ExecuteAll(t, db, "update idempotency_outbox_delayed set due_at = '1999-01-02 03:04:05'")
}

func testDelayCommitsWithItsHandler(t *testing.T, d dbtest.Driver) {
	db, schema := d.Empty(t, 4)
	store := sqltest.Open(t, db, d.Dialect, schema)
	broker := NewBroker()
	broker.Refuse = func(msg *message.Message) error {
		dueAt, err := time.Parse(time.RFC3339Nano, msg.Metadata.Get("due"))
		if time.Now().Before(dueAt) {
			t.Errorf("message %q is early", msg.UUID)
		}
		return err
	}
	t.Cleanup(func() { require.NoError(t, store.DB().Close()) })
	publisher := startWithDelays(t, store.DB(), broker)
	publish := func(ctx context.Context, uuid string) error {
		dueAt := time.Now().Add(2 * time.Second).In(time.FixedZone("west", -9*60*60))
		msg := delayed(ctx, uuid, delay.Until(dueAt))
		msg.Metadata.Set("due", dueAt.Format(time.RFC3339Nano))
		return publisher.Publish("labels", msg)
	}
	errFailed := errors.New("the handler failed")

	require.ErrorIs(t, dbtest.Deliver(t, store, func(ctx context.Context, _ *sql.Tx) error {
		require.NoError(t, publish(ctx, "rolled back"))
		return errFailed
	}), errFailed)
	require.NoError(t, dbtest.Deliver(t, store, func(ctx context.Context, _ *sql.Tx) error {
		require.NoError(t, idempotency.AfterCommit(ctx, func(ctx context.Context) error {
			return publish(ctx, "after the commit")
		}))
		return publish(ctx, "committed")
	}))
	require.NoError(t, publish(t.Context(), "outside"))

	require.ElementsMatch(t, []string{"committed", "after the commit", "outside"}, broker.UUIDs(t, 3))
	require.Zero(t, countDelayed(t, db))
}

// Three instances compete for the messages, which take several batches.
func testDelaysKeepTheirOrder(key outbox.Option) func(t *testing.T, d dbtest.Driver) {
	return func(t *testing.T, d dbtest.Driver) {
		db, _ := d.Empty(t, 6)
		Hide(t, db)
		broker := NewBroker()
		publisher := startWithDelays(t, db, broker, key)
		startWithDelays(t, db, broker, key)
		startWithDelays(t, db, broker, key)
		uuids := Numbered("a", 150)
		messages := []*message.Message{delayed(t.Context(), "a-last", delay.For(time.Hour))}
		for _, uuid := range uuids {
			messages = append(messages, delayed(t.Context(), uuid, delay.For(time.Hour)))
		}
		require.NoError(t, publisher.Publish("labels", messages...))

		firstID := dbtest.SelectInt(t, db, "select min(id) from idempotency_outbox_delayed")
		tx, err := db.BeginTx(t.Context(), nil)
		require.NoError(t, err)
		for _, change := range []string{"'1999-01-01'", fmt.Sprint("'1999-01-02' where id = ", firstID)} {
			_, err = tx.ExecContext(t.Context(), "update idempotency_outbox_delayed set due_at = "+change)
			require.NoError(t, err)
		}
		require.NoError(t, tx.Commit())

		require.Equal(t, uuids, broker.UUIDs(t, len(uuids)))
		last := broker.Next(t)
		require.Equal(t, "a-last", last.UUID)
		require.Equal(t, messages[0].Payload, last.Payload)
		require.Zero(t, countDelayed(t, db))
	}
}

func testDelayMayLastForCenturies(t *testing.T, d dbtest.Driver) {
	db, _ := d.Empty(t, 4)
	Hide(t, db)
	broker := NewBroker()
	publisher := startWithDelays(t, db, broker)
	latest := time.Date(9998, 12, 31, 23, 59, 59, 0, time.UTC)

	require.NoError(t, publisher.Publish("labels", delayed(t.Context(), "latest", delay.Until(latest))))
	err := publisher.Publish("labels", delayed(t.Context(), "too late", delay.Until(latest.Add(time.Second))))
	require.NoError(t, publisher.Shutdown())

	require.ErrorContains(t, err, "the year must be 9998 or earlier")
	require.Empty(t, broker.Messages)
	const query = "select count(*) from idempotency_outbox_delayed where due_at > '9998-12-30'"
	require.Equal(t, 1, dbtest.SelectInt(t, db, query))
}

func testDelaysNeedTheirTable(t *testing.T, db *sql.DB) {
	for _, name := range []string{"", "delayed", "outbox_delayed", strings.Repeat("x", 32)} {
		Open(t, db, outbox.WithName(name))

		_, err := outbox.New(t.Context(), db, outbox.WithName(name), outbox.WithDelays())

		require.ErrorIs(t, err, idempotency.ErrSetup)
		require.ErrorContains(t, err, name+"_outbox_delayed does not exist")
		Open(t, db, outbox.WithName(name), outbox.WithDelays())
	}
}

func testDelayPassesAnUncommittedOne(t *testing.T, d dbtest.Driver) {
	db, _ := d.Empty(t, 4)
	Hide(t, db)
	broker := NewBroker()
	publisher := startWithDelays(t, db, broker)
	tx, err := db.BeginTx(t.Context(), nil)
	require.NoError(t, err)
	defer func() { _ = tx.Rollback() }()

	inTx := outbox.InTx(t.Context(), tx)
	require.NoError(t, publisher.Publish("labels", delayed(inTx, "slow", delay.For(time.Second))))
	require.NoError(t, publisher.Publish("labels", delayed(t.Context(), "quick", delay.For(time.Second))))

	require.Equal(t, "quick", broker.Next(t).UUID)
	require.NoError(t, tx.Commit())
	require.Equal(t, "slow", broker.Next(t).UUID)
}

// The simulated clock runs ahead of the database's, both before and after the message is stored.
func testDelayIgnoresAFastClock(t *testing.T, db *sql.DB) {
	broker := NewBroker()
	year := dbtest.SelectInt(t, db, "select extract(year from current_date)")

	<-time.After(time.Until(time.Date(year+2, 1, 1, 0, 0, 0, 0, time.UTC)))
	publisher := startWithDelays(t, db, broker)
	require.NoError(t, publisher.Publish("labels", delayed(t.Context(), "reminder", delay.For(time.Hour))))
	require.NoError(t, publisher.Shutdown())
	<-time.After(24 * time.Hour)
	require.NoError(t, startWithDelays(t, db, broker).Shutdown())

	require.Empty(t, broker.Messages)
	const query = "select count(*) from idempotency_outbox_delayed where due_at < current_date + interval '3' day"
	require.Equal(t, 1, dbtest.SelectInt(t, db, query))

	makeDue(t, db)
	require.NoError(t, startWithDelays(t, db, broker).Shutdown())
	require.Len(t, broker.Messages, 1)
}

func testDelayPassesARejectedOne(t *testing.T, d dbtest.Driver) {
	db, _ := d.Empty(t, 4)
	Hide(t, db)
	Open(t, db, outbox.WithDelays())
	addLimit := "alter table idempotency_outbox add constraint small check (length(envelope) < 1000)"
	dropLimit := "alter table idempotency_outbox drop constraint small"
	switch {
	case d.Is("PostgreSQL"):
		addLimit = strings.Replace(addLimit, "envelope", "payload", 1)
	case d.Is("SQLite"):
		addLimit = `create trigger small before insert on idempotency_outbox when length(new.envelope) >= 1000
			begin select raise(abort, 'too large'); end`
		dropLimit = "drop trigger small"
	}
	dbtest.ExecuteAll(t, db, addLimit)
	broker := NewBroker()
	publisher := startWithDelays(t, db, broker)
	later := func(uuid string) *message.Message { return delayed(t.Context(), uuid, delay.For(time.Hour)) }
	large := later("large")
	large.Payload = make([]byte, 1000)

	require.NoError(t, publisher.Publish("labels", later("first"), large, later("last")))
	makeDue(t, db)

	require.Equal(t, []string{"first", "last"}, broker.UUIDs(t, 2))
	require.Equal(t, 1, countDelayed(t, db))

	// The change can lose a deadlock to the forwarder.
	await.True(t, func() bool { return dbtest.ErrorOf(db.ExecContext(t.Context(), dropLimit)) == nil })
	await.True(t, func() bool { return broker.Next(t).UUID == "large" })
}
