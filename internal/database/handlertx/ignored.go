package handlertx

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
	"github.com/watermill-idempotency/idempotency/internal/core/logs"
	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
)

// This file has the errors that lose work which a pool would have done, and that leave the transaction able to commit. Handlers may
// ignore them, so the event fails or logs them before its commit.

// refusal is an error that a pool would not have returned. A released handler may rely on getting past it, so the event still commits.
type refusal struct{ error }

const refusalAdvice = "fix what the error names, and return such errors from the handler"

// Report reports err to the handler of ctx, which has used the transaction of another event. It returns an error unless that handler
// is running.
func Report(ctx context.Context, err error) error {
	return handlerctx.Report(ctx, logs.RefusedStatement, refusalAdvice, err)
}

// noteError remembers whether a call has lost work. The event keeps that itself, because a statement may lack the handler's context.
func (e *Event) noteError(ctx context.Context, from Source, err error) {
	switch state := drivers.PostgreSQLState(err); {
	case errors.As(err, new(refusal)):
		e.refused = cmp.Or(e.refused, err)
	case errors.Is(err, context.Canceled):
		e.noteCancelled(ctx)
	case state == sqlstate.InFailedTransaction:
		if e.isBystander(from) {
			e.refused = cmp.Or(e.refused, fmt.Errorf("a statement beside this one has failed; end a transaction before the next statement: %w", err))
		}
	case state != "":
		for _, s := range e.open {
			s.isBystander = s != from.Savepoint
		}
	}
}

// isBystander reports whether a pool would have kept the last failure away from this source. Without an open savepoint, the event
// cannot commit, unless the handler undoes all of it on purpose.
func (e *Event) isBystander(from Source) bool {
	if from.Savepoint != nil {
		return from.Savepoint.isBystander
	}
	return !from.IsDirect && len(e.open) > 0
}

// noteCancelled fails the attempt if ctx has ended because the broker wants the message back. The subscriber drops the ack then, and
// a commit would turn the redelivery into a duplicate. After a timeout, the ack counts, so a pool would also lose the work.
func (e *Event) noteCancelled(ctx context.Context) {
	if handler := handlerctx.From(ctx); handler != nil && errors.Is(handler.Err(), context.Canceled) {
		e.isInterrupted = true
	}
}

var errInterrupted = fmt.Errorf("a statement or transaction of the handler was cut off: %w", context.Canceled)

// noteLate reports a use of the transaction after its handler has returned.
func (e *Event) noteLate(ctx context.Context, err error) {
	if errors.Is(err, errOver) && Report(ctx, err) != nil {
		cmp.Or(handlerctx.From(ctx), e.handler).NoteRefusal()
	}
}

// logMistakes runs just before the commit. If the events of a batch share the transaction, any of them may have lost its work.
func (e *Event) logMistakes(ctx context.Context) {
	if !e.hasDropped && e.refused == nil {
		return
	}
	field, ids := "event_id", any(e.key.EventID)
	if len(e.Others) > 0 {
		all := []string{e.key.EventID}
		for _, other := range e.Others {
			all = append(all, other.EventID)
		}
		field, ids = "event_ids", all
	}
	log := logs.To(e.logger).With("subscriber", e.key.SubscriberID, field, ids)
	if e.hasDropped {
		log.ErrorContext(ctx, logs.Mistake(logs.OverlappingTx, "idempotency: a rollback also undid a committed transaction inside it; end one transaction before the next begins"))
	}
	if e.refused != nil {
		log.ErrorContext(ctx, logs.Mistake(logs.RefusedStatement, fmt.Sprintf("idempotency: %s; %s", logs.RefusedStatement, refusalAdvice)), "error", e.refused)
	}
}
