package handlertx

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/compat"
	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
)

// A handler with WithStatementRollback is known to swallow errors, so its event must not commit after
// a passing fault, which is one that another attempt might not run into. The database alone wouldn't
// stop it. MySQL undoes only the statement after a lock timeout, and so does PostgreSQL if the
// statement ran in one of the handler's own transactions, as all of GORM's writes do. A statement
// whose context has ended isn't even sent.

// passingFaults is what an event with WithStatementRollback has seen of such faults.
type passingFaults struct {
	isEnabled bool

	// first is the first passing fault, such as a deadlock.
	first error

	// end is nil unless [EventTx.WatchRefusals] is in effect.
	end *handlerctx.EndWatch

	// latest is the context of the handler's latest statement, or nil if it hasn't run one.
	latest context.Context //nolint:containedctx // It's only inspected.

	// hasOutlivedEnd is set if latest was still usable after the handler's context had ended.
	hasOutlivedEnd bool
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

// WatchRefusals makes up for database/sql, which refuses a statement whose context has ended without
// telling the store. Call it after [EventTx.Attach], and call stop when the transaction ends.
func (e *EventTx) WatchRefusals() (stop func()) {
	if !e.passing.isEnabled {
		return func() {}
	}

	e.passing.end, stop = e.handler.WatchEnd()
	return stop
}

// notePassingFaultLocked remembers err if it's a deadlock, a timeout or an outage. The source of an
// aborted COPY may have run into one of those too.
func (e *EventTx) notePassingFaultLocked(err error) {
	if !e.passing.isEnabled || e.passing.first != nil {
		return
	}

	isDatabase := e.Judge(err) != idempotency.FaultHandler
	if isDatabase || errors.Is(err, context.DeadlineExceeded) || sqlstate.IsCopyAborted(err) {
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

// hasEndSpread reports whether the end of the handler's context has reached a derived context.
func (p *passingFaults) hasEndSpread() bool {
	return p.end != nil && p.end.HasSpread()
}

// noteStatement records what the context of a statement that returned err means for the commit.
// hadSpread is the result of [passingFaults.hasEndSpread] from before the statement began.
func (p *passingFaults) noteStatement(ctx context.Context, hadSpread bool, err error) {
	if !p.isEnabled || p.first != nil {
		return
	}

	// A cancellation without a cause may be a hand-written timeout.
	if errors.Is(err, context.Canceled) && !isCanceledWithCause(ctx) {
		p.first = err
	}

	// A statement without the handler's context, such as sql.Tx.Exec, says nothing about those that
	// have one.
	if p.latest == nil || handlerctx.From(ctx) != nil {
		p.latest = callersContext(ctx)
		p.hasOutlivedEnd = hadSpread && p.latest.Err() == nil
	}
}

// checkPassingFaultLocked keeps an event from committing without work that a retry could do. We
// can't tell whether the handler went on to redo the work, so the error doesn't blame it.
func (e *EventTx) checkPassingFaultLocked() error {
	err := e.passing.first
	if err == nil && e.passing.mayHaveRefusal() {
		// If the handler's context is still live, it was an inner Timeout that ended.
		cause := cmp.Or(e.handler.Err(), context.DeadlineExceeded)
		err = fmt.Errorf("the handler's context ended, and database/sql refuses statements after that: %w", cause)
	}
	if err == nil {
		return nil
	}

	// The database has no part in an aborted COPY, so that uses up the handler's own retries.
	if !sqlstate.IsCopyAborted(err) {
		e.escalateFaultLocked(idempotency.FaultUnclear)
	}
	return fmt.Errorf("with WithStatementRollback, an error that may be temporary fails the attempt "+
		"even if the handler recovers (see docs/reference/stores.md#statement-rollback): %w", err)
}

// mayHaveRefusal reports whether database/sql may have refused a statement. We can't see a refusal
// because of a derived context, so we assume one unless the handler has moved on to a context that
// outlives its own.
func (p *passingFaults) mayHaveRefusal() bool {
	if p.end == nil {
		return false
	}
	return p.end.HasRefusal() || (p.end.HasSpread() && !p.isDetached())
}

func (p *passingFaults) isDetached() bool {
	return p.hasOutlivedEnd || (p.latest != nil && compat.IsDetached(p.latest))
}
