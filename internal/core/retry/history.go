package retry

import (
	"time"

	"github.com/watermill-idempotency/idempotency/internal/core/fault"
	"github.com/watermill-idempotency/idempotency/internal/core/limits"
)

// History is what a delivery remembers about its failed attempts. The zero value is ready to use.
type History struct {
	failedSince time.Time
	deadlocks   int
	streak      streak

	// retries counts only the retries after errors from the handler.
	retries int

	// hasHiddenRefusal reports whether one of those retries followed a data error that the handler
	// swallowed. See [fault.HiddenRefusal].
	hasHiddenRefusal bool
}

// Judge records what happened to the connection of a transaction that failed with err. It returns
// who is at fault and the error to report, which differ from kind and err if a lost connection
// shifts the blame.
func (h *History) Judge(kind fault.Kind, err error, session Session, now time.Time) (fault.Kind, error) {
	if session.IsLost && session.IsWitnessLost {
		h.streak = streak{}
		return fault.Database, err
	}
	if session.IsLost && kind == fault.Database {
		return h.streak.judgeLoss(err, session, now)
	}

	// A clear database error ends any streak, and any other error ends a streak of lost
	// connections.
	if kind == fault.Database || h.streak.losses > 0 {
		h.streak = streak{}
	}
	if session.IsLost {
		h.streak.abandoned++
	}

	return kind, err
}

// NeedsWitness reports whether the event has lost its connection so often that the next attempt
// should monitor a second connection for comparison.
func (h *History) NeedsWitness() bool {
	return h.streak.brokenConnections() >= limits.LossesBeforeWitness
}

// Claiming stops the streak's clock until [History.Claimed]. The time in which the database grants
// no claim says nothing about the event.
func (h *History) Claiming(now time.Time) {
	if !h.streak.since.IsZero() && h.streak.claimingSince.IsZero() {
		h.streak.claimingSince = now
	}
}

// Claimed restarts the streak's clock. A successful claim also proves that no earlier attempt
// committed, so Claimed returns the error of a failure that was only waiting for that proof.
func (h *History) Claimed(now time.Time) error {
	if !h.streak.claimingSince.IsZero() {
		waited := now.Sub(h.streak.claimingSince)
		h.streak.since = h.streak.since.Add(waited)
		h.streak.claimingSince = time.Time{}
	}

	err := h.streak.pendingErr
	h.streak.pendingErr = nil

	return err
}

// countRetry records a retry after an error from the handler.
func (h *History) countRetry(err error) {
	h.retries++
	if fault.IsHiddenRefusal(err) {
		h.hasHiddenRefusal = true
	}
}

// countDeadlock records the failure if it's a deadlock, and reports whether attempts should now run
// one at a time. MySQL detects deadlocks immediately, so there it only pays off if the same event
// deadlocks again.
func (h *History) countDeadlock(failure Failure) (takeTurns bool) {
	if failure.IsDeadlock {
		h.deadlocks++
	}

	isRepeated := failure.IsDeadlock && h.deadlocks > 1
	return failure.IsSlowDeadlock || isRepeated
}
