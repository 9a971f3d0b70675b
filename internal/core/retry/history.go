package retry

import (
	"time"

	"github.com/watermill-idempotency/idempotency/internal/fault"
	"github.com/watermill-idempotency/idempotency/internal/limits"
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
	// Losing the second connection too shows that this is a real outage.
	if session.IsLost && session.IsWitnessLost {
		h.streak = streak{}
		return fault.Database, err
	}

	// Either an outage or the event may have broken the connection.
	if session.IsLost && kind == fault.Database {
		return h.streak.judgeLoss(err, session, now)
	}

	// A clear database error ends any streak, and any other error ends a streak of lost
	// connections.
	if kind == fault.Database || h.streak.losses > 0 {
		h.streak = streak{}
	}

	// An error that closed the connection, such as a timeout, still counts toward NeedsWitness.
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

// PauseClock stops the streak's clock until [History.ResumeClock]. The time in which the database
// grants no claim says nothing about the event.
func (h *History) PauseClock(now time.Time) {
	h.streak.pauseClock(now)
}

// ResumeClock restarts the streak's clock after a successful claim.
func (h *History) ResumeClock(now time.Time) {
	h.streak.resumeClock(now)
}

// TakePendingErr returns and clears a failure that was waiting for proof that its attempt didn't
// commit. Call it after a successful claim, which is that proof.
func (h *History) TakePendingErr() error {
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
