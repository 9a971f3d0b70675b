package handlertx

import (
	"context"
	"errors"
	"fmt"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
)

// A handler with WithStatementRollback is known to swallow errors, so its event must not commit after
// a passing fault, which is one that another attempt might not run into. The database alone wouldn't
// stop it. MySQL undoes only the statement after a lock timeout, and so does PostgreSQL if the
// statement ran in one of the handler's own transactions, as all of GORM's writes do.

// passingFaults is what an event with WithStatementRollback has seen of such faults.
type passingFaults struct {
	isEnabled bool

	// first is the first passing fault, such as a deadlock.
	first error
}

func (e *EventTx) watchPassingFaults() {
	e.passing.isEnabled = true

	judge := e.Judge
	e.Judge = func(err error) idempotency.Fault {
		if sqlstate.MayBeServerLimit(err) {
			return idempotency.FaultUnclear
		}
		return judge(err)
	}
}

// notePassingFaultLocked remembers err if it's a deadlock, a timeout or an outage. The source of an
// aborted COPY may have run into one of those too.
func (e *EventTx) notePassingFaultLocked(err error) {
	if !e.passing.isEnabled || e.passing.first != nil {
		return
	}

	isDatabase := e.Judge(err) != idempotency.FaultHandler
	if isDatabase || errors.Is(err, context.DeadlineExceeded) || sqlstate.IsCopyAborted(err) || sqlstate.IsOutOfIDs(err) {
		e.passing.first = err
	}
}

// noteEndedSavepointLocked is called before s is rolled back because its context has ended. Only a
// timeout is a fault, since a handler may cancel a transaction in order to roll it back.
func (e *EventTx) noteEndedSavepointLocked(s *Savepoint) {
	if err := s.ctx.Err(); errors.Is(err, context.DeadlineExceeded) {
		e.notePassingFaultLocked(err)
	}
}

// noteStatement records what the context of a statement that returned err means for the commit.
func (p *passingFaults) noteStatement(ctx context.Context, err error) {
	if !p.isEnabled || p.first != nil {
		return
	}

	// A cancellation without a cause may be a hand-written timeout.
	if errors.Is(err, context.Canceled) && !isCanceledWithCause(ctx) {
		p.first = err
	}
}

// checkPassingFaultLocked keeps an event from committing without work that a retry could do. We
// can't tell whether the handler went on to redo the work, so the error doesn't blame it.
func (e *EventTx) checkPassingFaultLocked() error {
	err := e.passing.first
	if err == nil {
		return nil
	}

	failure := fmt.Errorf("with WithStatementRollback, an error that may be temporary fails the attempt "+
		"even if the handler recovers (see docs/guides/one-transaction.md#ignoring-sql-errors): %w", err)

	// Waiting doesn't help with these two, so they use up the handler's own retries, unless the
	// error of the COPY's source says otherwise.
	if sqlstate.IsCopyAborted(err) || sqlstate.IsOutOfIDs(err) {
		return failure
	}

	e.escalateFaultLocked(idempotency.FaultUnclear)
	return failure
}
