package handlertx

import (
	"context"
	"errors"
	"fmt"

	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
	"github.com/watermill-idempotency/idempotency/internal/core/logs"
	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
)

// Some errors lose work that would have succeeded on a pool, yet leave the transaction able to
// commit. If the handler ignored such an error, the event would commit with part of its work
// silently missing. The event therefore remembers these errors, and either fails or logs them
// before it commits.

const refusalAdvice = "the event may be missing writes, " +
	"so fix the logged error and make the handler return errors instead of ignoring them"

// lostWork records the ways in which the handler's work may be incomplete.
type lostWork struct {
	// firstRefusal is the first error that the handler wouldn't have gotten from a pool.
	firstRefusal error

	// isInterrupted is set if the cancellation of the handler's context cut off some of its work.
	isInterrupted bool

	// hasUndoneCommitted is set if rolling back a savepoint also undid a committed one inside it,
	// whose writes a pool would have kept.
	hasUndoneCommitted bool
}

// refusal marks an error that the handler wouldn't have gotten from a pool. Existing handlers may
// rely on carrying on after it, so a refusal is logged but doesn't itself prevent the commit. The
// marked errors wrap nothing, so refusal needs no Unwrap method.
type refusal struct {
	error
}

// ReportForeignTx records that the handler that ctx belongs to got err for using another event's
// transaction, so that the mistake is logged even if the handler ignores err. It returns false if
// ctx doesn't belong to a running handler.
func ReportForeignTx(ctx context.Context, err error) (ok bool) {
	// An OnFinalFailure callback has no later chance to do the work, so it must not commit.
	if handler := handlerctx.From(ctx); handler != nil && handler.IsFailureCallback {
		return handlerctx.MarkRollback(ctx, handlerctx.ErrHandlersTx) == nil
	}

	reportErr := handlerctx.Report(ctx, logs.RefusedStatement, refusalAdvice, err)
	return reportErr == nil
}

// reportIfLate reports a call that failed because the event's handler had already returned. It
// doesn't need the session's mutex.
func (e *EventTx) reportIfLate(ctx context.Context, err error) {
	if !errors.Is(err, errHandlerReturned) {
		return
	}

	// If the call came from the handler of a later event, that's the event whose work is lost.
	isReported := ReportForeignTx(ctx, err)
	if isReported {
		return
	}

	// Otherwise, the call came from code that has outlived its handler. ReportLateUse accepts a nil
	// receiver.
	handler := handlerctx.From(ctx)
	if handler == nil {
		handler = e.handler
	}
	handler.ReportLateUse()
}

// noteLostWorkLocked records whether a call that failed with err has lost work. The result is kept
// on the event rather than on the handler's context, because the call may have used a different
// context.
func (e *EventTx) noteLostWorkLocked(ctx context.Context, from Source, err error) {
	state := drivers.PostgreSQLState(err)
	switch {
	case errors.As(err, new(refusal)):
		e.noteRefusalLocked(err)

	case errors.Is(err, context.Canceled):
		e.noteCanceledLocked(ctx)

	case state == sqlstate.InFailedTransaction:
		if e.isAbortedByOtherLocked(from) {
			e.noteRefusalLocked(fmt.Errorf("an earlier statement failed and aborted the event's transaction; "+
				"if that statement ran in a transaction that the handler began, "+
				"roll back that transaction before running more statements; "+
				"if it ran on store.DB(), use WithStatementRollback to continue "+
				"after PostgreSQL rejects a statement's data: %w", err))
		}

	case state != "":
		// Any PostgreSQL error aborts the whole transaction, including the savepoints that had
		// nothing to do with it.
		for _, s := range e.savepoints.open {
			s.isAbortedByOther = s != from.Savepoint
		}
	}
}

func (e *EventTx) noteRefusalLocked(err error) {
	if e.lostWork.firstRefusal == nil {
		e.lostWork.firstRefusal = err
	}
}

// noteCanceledLocked makes [EventTx.BeforeCommit] fail if ctx was canceled because the broker wants
// the message back. The subscriber drops the ack in that case, and committing would make the
// redelivery a duplicate, so the missing work would never be done. A timeout is different: the ack
// still counts, so the work would be lost on a pool too.
func (e *EventTx) noteCanceledLocked(ctx context.Context) {
	handler := handlerctx.From(ctx)
	if handler != nil && errors.Is(handler.Err(), context.Canceled) {
		e.lostWork.isInterrupted = true
	}
}

// isAbortedByOtherLocked reports whether the transaction was aborted by a failure that wouldn't
// have affected the given source on a pool.
func (e *EventTx) isAbortedByOtherLocked(from Source) bool {
	if from.Savepoint != nil {
		return from.Savepoint.isAbortedByOther
	}

	// If no savepoint is open, nothing is lost silently. The event can't commit unless the handler
	// deliberately rolls back the failed work.
	return !from.IsDirect && len(e.savepoints.open) > 0
}

// logLostWorkLocked logs an error if the event is about to commit without some of its handler's
// work.
func (e *EventTx) logLostWorkLocked(ctx context.Context) {
	if !e.lostWork.hasUndoneCommitted && e.lostWork.firstRefusal == nil {
		return
	}
	log := logs.To(e.logger).With(e.logFields()...)

	if e.lostWork.hasUndoneCommitted {
		log.ErrorContext(ctx, logs.RecordMistake(logs.OverlappingTx,
			"idempotency: a rollback also undid a committed transaction inside it; "+
				"the inner transaction's writes are lost, because a handler's transactions are nested savepoints, "+
				"so finish each transaction before beginning the next"))
	}
	if e.lostWork.firstRefusal != nil {
		text := fmt.Sprintf("idempotency: %s; %s", logs.RefusedStatement, refusalAdvice)
		log.ErrorContext(ctx, logs.RecordMistake(logs.RefusedStatement, text), "error", e.lostWork.firstRefusal)
	}
}

// logFields identifies the event in a log line. For a batch, it lists every event, since the lost
// work could belong to any of them.
func (e *EventTx) logFields() []any {
	if len(e.Others) == 0 {
		return []any{"subscriber", e.key.SubscriberID, "event_id", e.key.EventID}
	}

	eventIDs := []string{e.key.EventID}
	for _, other := range e.Others {
		eventIDs = append(eventIDs, other.EventID)
	}
	return []any{"subscriber", e.key.SubscriberID, "event_ids", eventIDs}
}
