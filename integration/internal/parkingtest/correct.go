package parkingtest

import (
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// These tests have a retry that goes on after its lease has ended, as after a hang of the database.

// lapse parks an event and returns its retry, which has no lease.
func (y yard) lapse(id string) *parked.Leased {
	y.t.Helper()
	y.park(retrying, id)
	e := y.take(id)[0]
	y.NoError(y.Reschedule(y.ctx, e, stuck))
	return &e
}

func (y yard) correct(e *parked.Leased) error {
	return y.Table.(parked.Operator).Correct(y.ctx, parked.Correction{Name: y.name, ID: e.ID, Replaces: e.Message.Payload, Payload: []byte("corrected")})
}

func (y yard) correctsOnlyIfRetryFails() {
	succeeds, fails := y.lapse("a1"), y.lapse("b1")

	first, _, _ := y.claim("a", "a1")
	committed := y.beside(50*time.Millisecond, func() error { return first.Commit(y.ctx, nil) })
	y.ErrorIs(y.correct(succeeds), parked.ErrDeclined)
	y.NoError(<-committed)

	second, _, _ := y.claim("b", "b1")
	rolledBack := y.beside(50*time.Millisecond, func() error { return second.Rollback(y.ctx) })
	y.NoError(y.correct(fails))
	y.NoError(<-rolledBack)
	_, record, _ := y.claim("b", "b1")
	y.Nil(record, "the correction must leave no claim")
}

// A second correction could give the message a second event ID, although the retry may have committed under the first.
func (y yard) awaitsRetryWithoutID() {
	nameless := y.event("a1")
	nameless.EventID = ""
	y.NoError(y.Park(y.ctx, nameless, retrying, parked.Limits{}))
	expired, err := y.Lease(y.ctx, y.name, 1, -time.Hour)
	y.NoError(err)

	y.ErrorIs(y.correct(&expired[0]), parked.ErrDeclined)

	y.NoError(y.Reschedule(y.ctx, expired[0], stuck))
	y.NoError(y.correct(&expired[0]))
}

func (y yard) findsOutdatedRetries() {
	unchanged, corrected, gone := y.lapse("a1"), y.lapse("b1"), y.lapse("c1")
	y.NoError(y.correct(corrected))
	_, err := y.Finish(y.ctx, *gone, 0)
	y.NoError(err)

	y.False(y.isOutdated(unchanged))
	y.True(y.isOutdated(corrected))
	y.False(y.isOutdated(gone))
	y.False(y.isOutdated(&y.take("b1")[0]), "this retry has the correction")

	var batch []idempotency.Claim
	gates := make(map[string]*parked.Gate)
	for _, e := range []*parked.Leased{unchanged, corrected, gone} {
		batch, gates[e.EventID] = append(batch, y.claimOf(e)), y.gateOf(e)
	}
	tx, _, err := y.store.(idempotency.BatchStore).ClaimBatch(parked.WithGates(y.ctx, gates), batch)
	y.NoError(err)
	y.NoError(tx.Rollback(y.ctx))
	for id, gate := range gates {
		y.Equal(id == "b1", gate.IsOutdated, id)
	}
}

func (y yard) isOutdated(e *parked.Leased) bool {
	y.t.Helper()
	gate := y.gateOf(e)
	tx, _, err := y.store.Claim(parked.WithGate(y.ctx, gate), y.claimOf(e))
	y.NoError(err)
	y.NoError(tx.Rollback(y.ctx))
	return gate.IsOutdated
}

func (y yard) claimOf(e *parked.Leased) idempotency.Claim {
	return idempotency.Claim{Key: idempotency.Key{SubscriberID: y.name, EventID: e.EventID}}
}

func (y yard) gateOf(e *parked.Leased) *parked.Gate {
	return &parked.Gate{Table: y.Table, Name: y.name, Key: e.Key, Retry: e}
}
