package delivery

import (
	"errors"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/core/retry"
	"github.com/watermill-idempotency/idempotency/internal/core/transaction"
	"github.com/watermill-idempotency/idempotency/internal/fault"
	"github.com/watermill-idempotency/idempotency/internal/limits"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/wait"
)

// classifyFailure works out whether the event or the database caused a transaction to fail.
// isWitnessAlive comes from [delivery.startWitness], and is nil if no second connection was
// monitored. Checking that connection can take [limits.WitnessGrace]. A deadlock is also recorded
// in d.result.
func (d *delivery) classifyFailure(tx transaction.Tx, err error, isWitnessAlive func() bool) attemptResult {
	if errors.Is(err, parked.ErrBehind) {
		return failed(fault.Message, err)
	}

	// If COMMIT got no response, only the next claim can show whether the attempt failed at all.
	kind := fault.Database
	if d.unknownCommit == nil {
		kind = tx.Fault(err)
	}

	session := retry.Session{
		IsCommitUnknown: d.unknownCommit != nil,
		IsWitnessed:     isWitnessAlive != nil,
	}
	if conn := tx.Session(); conn != nil {
		d.result.IsDeadlock = conn.HasDeadlocked()
		session.IsLost = conn.IsLost()
	}
	if session.IsLost && session.IsWitnessed {
		session.IsWitnessLost = !d.witnessSurvives(isWitnessAlive)
	}

	// A timeout that the handler swallowed doesn't make its missing work an outage. Only losing the
	// database does.
	isOutage := session.IsCommitUnknown || (session.IsLost && kind == fault.Database)
	if fault.IsIncomplete(err) && !isOutage {
		kind = fault.Handler
	}

	return failed(d.history.Judge(kind, err, session, time.Now()))
}

// startWitness starts monitoring a second connection, the witness, if the event keeps losing its
// own. An outage breaks both connections, whereas a bad event breaks only one. isAlive is nil if no
// connection is monitored.
func (d *delivery) startWitness(tx transaction.Tx) (isAlive func() bool, stop func()) {
	if !d.history.NeedsWitness() {
		return nil, func() {}
	}
	return transaction.Witness(d.Ctx, tx, d.Timeout())
}

// witnessSurvives reports whether the witness is still connected after an outage has had time to
// reach it. If the wait is canceled, the event gets the benefit of the doubt.
func (d *delivery) witnessSurvives(isWitnessAlive func() bool) bool {
	// A server that's shutting down closes its connections one at a time.
	if !wait.SleepWithJitter(d.Ctx, limits.WitnessGrace) {
		return false
	}
	return isWitnessAlive()
}

// resolveEarlierAttempts is called after a successful claim, which proves that no earlier attempt
// committed. If the retry policy was only waiting for that proof to fail the event,
// resolveEarlierAttempts rolls back tx and returns the event's error.
func (d *delivery) resolveEarlierAttempts(tx transaction.Tx) error {
	d.unknownCommit = nil
	d.history.ResumeClock(time.Now())

	if err := d.history.TakePendingErr(); err != nil {
		// The transaction holds nothing but the claim, and won't commit even if the rollback fails.
		_ = transaction.Rollback(d.Ctx, tx)
		return err
	}
	return nil
}
