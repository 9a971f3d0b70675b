package outboxtest

import (
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/outbox"
)

// runTruncate runs the scenarios in which an operator empties the outbox of a running service, so
// that new messages get the numbers of old ones.
func runTruncate(t *testing.T, drivers dbtest.Drivers) {
	total := outbox.WithKey(nil)
	drivers = drivers.Only("pgx modernc MySQL-default").WithWAL()
	drivers.Run(t, dbtest.Scenarios{
		"Truncate/Rejected/total": rewritten(testOrderAfterTruncate(total, 3, reject)),
		"Truncate/Rejected/keyed": rewritten(testOrderAfterTruncate(ByLetter, 3, reject)),
		"Truncate/Hung/total":     rewritten(testOrderAfterTruncate(total, 3, hang)),
		"Truncate/Hung/keyed":     rewritten(testOrderAfterTruncate(ByLetter, 3, hang)),
		"Truncate/Delayed":        rewritten(testDelayedMessagesAfterTruncate),
		"Truncate/InFlight":       rewritten(testTruncatedMessageIsConfirmedLate),
		"Truncate/Recovery":       rewritten(testTruncateEndsAFailure),
	})
	drivers.Only("pgx").Run(t, dbtest.Scenarios{
		"Truncate/SeveralPages": rewritten(testOrderAfterTruncate(ByLetter, 1010, reject)),
		"Truncate/LateCommit":   rewritten(testLateCommitDoesNotEndAFailure),
	})
}

// oldPayload marks the messages that the operator wants to get rid of.
const oldPayload = "old"

func reject(*message.Message) error {
	return errors.New("no such queue")
}

func hang(msg *message.Message) error {
	<-msg.Context().Done()
	return msg.Context().Err()
}

func testOrderAfterTruncate(key outbox.Option, count int, fail func(*message.Message) error) func(*testing.T, *rewrittenOutbox) {
	return func(t *testing.T, o *rewrittenOutbox) {
		box := Open(t, o.db)
		publishMany(t, o.db, box, Numbered("a", count), []byte(oldPayload))
		backdate(t, o.db)
		o.broker.Refuse = func(msg *message.Message) error {
			if string(msg.Payload) == oldPayload {
				return fail(msg)
			}
			return nil
		}
		o.open(t, key).Start(t.Context(), nil)
		synctest.Wait()

		o.truncate(t, defaultTable)
		want := Numbered("a", count+2)
		publishMany(t, o.db, box, want, nil)

		require.Equal(t, want, o.broker.UUIDs(t, len(want)))
		AwaitEmpty(t, box)
		require.Empty(t, o.broker.Messages)
	}
}

func testDelayedMessagesAfterTruncate(t *testing.T, o *rewrittenOutbox) {
	o.broker.Refuse = func(msg *message.Message) error {
		if msg.UUID == "a old" {
			return reject(msg)
		}
		return nil
	}
	publisher := o.open(t, ByLetter)
	o.storeDue(t, publisher, "a old", "a old")
	publisher.Start(t.Context(), nil)
	require.Empty(t, o.forwardedWithin(t, pollInterval))
	require.NoError(t, publisher.Publish("labels", allDelayed(t.Context(), century, "a old")...))

	o.truncate(t, defaultTable)
	o.truncate(t, defaultTable+"_delayed")
	want := Numbered("a", 4)
	o.storeDue(t, publisher, want...)

	require.Equal(t, want, o.broker.UUIDs(t, len(want)))
}

// The broker confirms the old message together with b1. Neither may be mistaken for a1, which has
// the number of the former and is stored at the same time as the latter.
func testTruncatedMessageIsConfirmedLate(t *testing.T, o *rewrittenOutbox) {
	box := Open(t, o.db)
	Publish(t, o.db, box, "a0")
	backdate(t, o.db)
	confirmed := make(chan struct{})
	var hasRejected atomic.Bool
	o.broker.Refuse = func(msg *message.Message) error {
		switch {
		case msg.UUID == "a0":
			<-confirmed
		case msg.UUID == "a1" && !hasRejected.Swap(true):
			return reject(msg)
		case msg.UUID == "b1":
			<-time.After(time.Millisecond)
			close(confirmed)
		}
		return nil
	}
	o.open(t, ByLetter).Start(t.Context(), nil)
	synctest.Wait()

	o.truncate(t, defaultTable)
	publishMany(t, o.db, box, []string{"a1", "a2", "b1"}, nil)

	require.Equal(t, map[string][]string{"a": {"a0", "a1", "a2"}, "b": {"b1"}}, o.broker.byLetter(t, 4))
}

// The new message stays in the table, as one always does in heavy traffic.
func testTruncateEndsAFailure(t *testing.T, o *rewrittenOutbox) {
	box := Open(t, o.db)
	Publish(t, o.db, box, "sent", "rejected")
	o.broker.Refuse = func(msg *message.Message) error {
		if msg.UUID == "sent" {
			return nil
		}
		return reject(msg)
	}
	o.start(t)
	o.log.Await(t, "cannot publish its next message")
	synctest.Wait()

	o.truncate(t, defaultTable)
	Publish(t, o.db, box, "new")

	o.log.Await(t, "has recovered")
}

// As after a truncation, the first message has a lower number than the one that has failed.
func testLateCommitDoesNotEndAFailure(t *testing.T, o *rewrittenOutbox) {
	box := Open(t, o.db)
	late, err := o.db.BeginTx(t.Context(), nil)
	require.NoError(t, err)
	require.NoError(t, box.Publish("labels", message.NewMessageWithContext(outbox.InTx(t.Context(), late), "late", nil)))
	Publish(t, o.db, box, "rejected")
	o.broker.Refuse = func(msg *message.Message) error {
		if msg.UUID == "late" {
			return nil
		}
		return reject(msg)
	}
	o.start(t)
	o.log.Await(t, "cannot publish its next message")

	require.NoError(t, late.Commit())

	require.Equal(t, "late", o.broker.Next(t).UUID)
	require.Empty(t, o.log.With("has recovered"))
}

// truncate empties a table and makes its numbers start again.
func (o *rewrittenOutbox) truncate(t *testing.T, table string) {
	switch {
	case o.driver.Is("SQLite"):
		dbtest.ExecuteAll(t, o.db, "delete from "+table, "delete from sqlite_sequence where name = '"+table+"'")
	case o.driver.Is("MySQL"):
		dbtest.ExecuteAll(t, o.db, "truncate "+table)
	default:
		dbtest.ExecuteAll(t, o.db, "truncate "+table+" restart identity")
	}
}
