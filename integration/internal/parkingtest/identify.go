package parkingtest

import (
	"database/sql"
	"testing"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/fault"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
	"github.com/watermill-idempotency/idempotency/parking"
)

// These tests have a retry that claims another event ID than its row has.

// nameless parks a message without an event ID, and returns its retry, which has no lease.
func (y yard) nameless() *parked.Leased {
	y.t.Helper()
	e := y.event("a1")
	e.EventID, e.Context = "", []byte("{}")
	y.NoError(y.Park(y.ctx, e, parked.Failure{State: parked.Retrying, IsAside: true}, parked.Limits{}))
	retry := y.take("")[0]
	y.NoError(y.Reschedule(y.ctx, retry, stuck))
	return &retry
}

// identify returns the retry with the event ID that it has saved.
func (y yard) identify(e parked.Leased, id string) *parked.Leased {
	y.t.Helper()
	y.NoError(y.Identify(y.ctx, e, id, []byte("of "+id)))
	e.EventID = id
	return &e
}

func (y yard) savesIDOfRetry() {
	before := y.nameless()

	after := y.identify(*before, "first")

	y.False(y.isOutdated(after))
	y.True(y.isOutdated(before))
	y.NoError(y.Identify(y.ctx, *before, "first", []byte("of first")), "the answer may have been lost")
	y.ErrorIs(y.Identify(y.ctx, *before, "second", nil), fault.ErrCorrected)
	y.NoError(y.Reschedule(y.ctx, *after, retrying))
	y.Equal("of first", string(y.take("first")[0].Fingerprint))

	y.NoError(y.Reschedule(y.ctx, *after, stuck))
	tx, _, _ := y.claim("", "first")
	y.NoError(tx.Commit(y.ctx, nil))
	y.ErrorContains(y.correct(after), "has already been processed")
	y.Zero(y.count(y.operator.Discard(y.ctx, after.ID)), "the event has had its effect")
}

func (y yard) correctsASavedID() {
	before := y.nameless()
	mistyped := y.identify(*before, "typo")

	y.NoError(y.correct(mistyped))

	y.True(y.isOutdated(mistyped))
	y.ErrorIs(y.Identify(y.ctx, *before, "typo", nil), fault.ErrCorrected, "this ID is that of the old payload")
	y.False(y.isOutdated(y.identify(y.take("")[0], "first")))
}

func (y yard) keepsRefusalWithAnotherID() {
	tooOld := y.lapse("a1")
	y.NoError(y.Reschedule(y.ctx, *tooOld, parked.Failure{State: parked.Stuck, IsAside: true}))

	y.ErrorContains(y.correct(y.identify(*tooOld, "renamed")), "replay horizon")
}

// In each of these cases, a handler commits while the action of a person waits, so the action must not report success.
func testActionsWaitForTheRightClaim(t *testing.T, d dbtest.Driver) {
	b := sqltest.Open(t, dbtest.OpenDB(t, d.SQLName, pgtest.URL(t), 6), d.Dialect, pgtest.Schema(t))
	newYard(t, b.Store, "shipping")
	correct := func(y yard, e *parked.Leased) bool { return y.correct(e) == nil }
	discard := func(y yard, e *parked.Leased) bool {
		n, _ := y.operator.Discard(y.ctx, e.ID)
		return n > 0
	}
	// hold takes a claim, and also returns its session.
	hold := func(y yard, id string) (tx idempotency.Tx, pid int) {
		tx, _, _ = y.claim("", id)
		y.NoError(tx.Raw().(*sql.Tx).QueryRowContext(y.ctx, "select pg_backend_pid()").Scan(&pid))
		return tx, pid
	}

	for name, act := range map[string]func(yard, *parked.Leased) bool{"CorrectionOfANewID": correct, "DiscardOfANewID": discard} {
		t.Run(name, func(t *testing.T) {
			y, succeeded := newYard(t, b.Store, name), make(chan bool, 1)
			e := y.lapse("a1")
			old, oldPID := hold(y, "a1")
			go func() { succeeded <- act(y, e) }()
			y.awaitWaiter(b.Pool, oldPID)
			y.identify(*e, "renamed")
			renamed, newPID := hold(y, "renamed")

			y.NoError(old.Rollback(y.ctx))
			await.True(t, func() bool { return len(succeeded) > 0 || y.waiter(b.Pool, newPID) != 0 })
			y.NoError(renamed.Commit(y.ctx, nil))

			y.False(await.Receive(t, succeeded))
		})
	}

	t.Run("DiscardOfATwin", func(t *testing.T) {
		y, succeeded := newYard(t, b.Store, "DiscardOfATwin"), make(chan bool, 1)
		e, twin := y.lapse("a1"), y.event("a1")
		twin.Message.Payload = []byte("other content")
		y.NoError(y.Park(y.ctx, twin, behind, parked.Limits{}))
		tx, pid := hold(y, "a1")

		go func() { succeeded <- discard(y, e) }()
		await.True(t, func() bool { return len(succeeded) > 0 || y.waiter(b.Pool, pid) != 0 })
		y.NoError(tx.Commit(y.ctx, nil))

		y.False(await.Receive(t, succeeded))
	})
}

// The twin that stays needs a free claim, so only the missing row can stop the retry of the discarded one.
func (y yard) stopsDiscardedTwin() {
	discarded, twin := y.lapse("b1"), y.event("b1")
	twin.Message.Payload = []byte("other content")
	y.NoError(y.Park(y.ctx, twin, behind, parked.Limits{}))
	y.park(stuck, "a1", "c1")

	y.Equal(3, y.count(y.operator.Discard(y.ctx, y.find("a1").ID, discarded.ID, y.find("c1").ID)))

	y.True(y.isOutdated(discarded))
	y.False(y.isOutdated(&y.take("b1")[0]))
	for _, id := range []string{"a1", "c1"} {
		_, record, _ := y.claim("", id)
		y.True(parking.IsDiscarded(record), id)
	}
}
