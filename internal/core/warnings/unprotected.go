package warnings

import (
	"context"
	"errors"
	"sync/atomic"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/core/fault"
	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
	"github.com/watermill-idempotency/idempotency/internal/core/limits"
	"github.com/watermill-idempotency/idempotency/internal/core/logs"
	"github.com/watermill-idempotency/idempotency/internal/database/unjoined"
)

// This file warns about writes and messages that bypass the event's transaction. They don't commit
// or roll back with the claim, so they can be lost or applied twice.

var errUnprotected = errors.New("writes are not protected by the event's transaction; " +
	"if that's intentional, pass the handler's name to idempotency.WithUnprotectedWrites")

// missWarnings holds the warning for each [handlerctx.Miss].
var missWarnings = [...]struct {
	label logs.Label
	cause error
	line  string
}{
	handlerctx.NoContext: {
		label: logs.NoContext,
		cause: errUnprotected,
		line: "idempotency: statement ran without the message's context, outside the event's transaction; " +
			"pass msg.Context() to every query (in GORM, use db.WithContext)",
	},
	handlerctx.KeptConn: {
		label: logs.KeptConn,
		cause: errUnprotected,
		line: "idempotency: a Conn or Tx was first used without the message's context, " +
			"so a retry repeats its writes; open the Conn or Tx inside the handler with msg.Context(), " +
			"for example by calling BeginTx instead of Begin",
	},
	handlerctx.OtherStore: {
		label: logs.OtherStore,
		cause: errUnprotected,
		line: "idempotency: handler wrote through the DB of another store, so a retry repeats that write; " +
			"use the DB of the store that holds the event's claim, " +
			"or give each database its own handler (see docs/guides/stores.md#two-databases)",
	},
	handlerctx.NoMessageContext: {
		label: logs.NoMessageContext,
		cause: errUnprotected,
		line: "idempotency: message was published without the handler's context, so it leaves before the commit; " +
			"pass the incoming message's context to the outgoing message's SetContext, or to your CQRS bus",
	},
	handlerctx.RefusedWithoutContext: {
		label: logs.RefusedWithoutContext,
		cause: fault.ErrNoTx,
		line: "idempotency: outbox refused a message without the handler's context; " +
			"pass the incoming message's context to the outgoing message's SetContext, or to your CQRS bus",
	},
	handlerctx.TooLate: {
		label: logs.TooLate,
		cause: fault.ErrTxEnded,
		line: "idempotency: statement or message was refused, because its handler had returned, " +
			"and the event counts as processed; that work is lost, " +
			"so make the handler wait for its goroutines before returning, or exclude the handler from Install",
	},
}

// writeState is what a [Listener] knows about one handler's writes.
type writeState struct {
	// statements detects the statements that the handler runs without its context.
	statements unjoined.Watcher

	// hasMissed, indexed by [handlerctx.Miss], and hasOuterTx record the mistakes seen so far, so
	// that each is logged only once.
	hasMissed  [len(missWarnings)]atomic.Bool
	hasOuterTx atomic.Bool

	// isAccountedFor reports whether we know where the handler's writes go: either it has used its
	// transaction, or a warning has explained why it doesn't.
	isAccountedFor atomic.Bool

	// eventsWithoutTx counts the events that were processed before isAccountedFor was set.
	eventsWithoutTx atomic.Int64
}

// Handle calls run, which runs the handler, and warns if the handler uses a store's DB or the
// outbox without passing its context.
func (l *Listener) Handle(info event.Info, tx any, run func()) {
	writes := &l.handler(info.SubscriberID, info.Handler).writes

	// Watching slows down every statement that lacks the context, so skip it if we've already
	// warned or the statements are deliberate.
	if writes.hasMissed[handlerctx.NoContext].Load() || l.IsUnprotected(info.Handler) {
		run()
		return
	}

	writes.statements.Watch(tx, run, func(miss handlerctx.Miss, location string) {
		shouldLog := writes.recordMiss(miss)
		if shouldLog {
			l.logMiss(miss, location, info.Fields())
		}
	})
}

// TxMissed implements [handlerctx.Tracer]. It warns about a statement that missed the transaction
// even though it had the handler's context.
func (l *Listener) TxMissed(c *handlerctx.Context, miss handlerctx.Miss) {
	// Nobody has a statement refused on purpose, so WithUnprotectedWrites doesn't silence that
	// warning.
	isIntended := miss != handlerctx.TooLate && l.IsUnprotected(c.Handler)
	if isIntended {
		return
	}

	shouldLog := l.handler(c.Key.SubscriberID, c.Handler).writes.recordMiss(miss)
	if shouldLog {
		l.logMiss(miss, unjoined.CallerLocation(), c.Fields())
	}
}

// recordMiss records a miss, and reports whether it should be logged. Each kind of miss is logged
// once per handler.
func (w *writeState) recordMiss(miss handlerctx.Miss) (shouldLog bool) {
	w.isAccountedFor.Store(true)

	// Beginning a transaction without the handler's context causes both kinds of miss, and one
	// warning is enough.
	if miss == handlerctx.KeptConn {
		miss = handlerctx.NoContext
	}
	hasMissedBefore := w.hasMissed[miss].Swap(true)

	// An outer transaction also causes misses, but it has its own warning.
	return !hasMissedBefore && !w.hasOuterTx.Load()
}

// logMiss logs the warning for a miss. location is the file and line in the user's code.
func (l *Listener) logMiss(miss handlerctx.Miss, location string, fields watermill.LogFields) {
	warning := missWarnings[miss]
	fields = fields.Add(watermill.LogFields{"statement_at": location})
	l.Logger.Error(logs.RecordMistake(warning.label, warning.line), warning.cause, fields)
}

// checkOuterTx warns if other middleware has opened a transaction around ours. It has to run before
// the claim, which may block on that transaction's connection or locks.
func (l *Listener) checkOuterTx(ctx context.Context, info event.Info) {
	if !unjoined.HasOpenTx(ctx) || l.IsUnprotected(info.Handler) {
		return
	}

	writes := &l.handler(info.SubscriberID, info.Handler).writes
	writes.isAccountedFor.Store(true)

	wasLogged := writes.hasOuterTx.Swap(true)
	if !wasLogged {
		const line = "idempotency: other middleware has a transaction open that commits after the claim, " +
			"so a crash can lose the event; remove that middleware, or apply it directly to the handler function " +
			"(see docs/guides/one-transaction.md#transaction-middleware)"

		// Unlike errUnprotected, this doesn't suggest silencing the warning, since events could be lost.
		cause := errors.New("writes are not protected by the event's transaction")
		l.Logger.Error(logs.RecordMistake(logs.OuterTx, line), cause, info.Fields())
	}
}

// checkUnusedTx warns about a handler that has processed many events without its transactions ever
// containing more than the claim.
func (l *Listener) checkUnusedTx(handler *handlerState, result event.Result) {
	// Returned messages are stored in the transaction, so they count as using it.
	if result.Produced > 0 {
		l.recordTxUse(handler)
	}
	if result.Outcome != event.Processed || handler.writes.isAccountedFor.Load() {
		return
	}

	events := handler.writes.eventsWithoutTx.Add(1)
	if events == limits.UnusedTxThreshold && !l.IsUnprotected(result.Handler) {
		l.logUnusedTx(result)
	}
}

func (l *Listener) recordTxUse(handler *handlerState) {
	l.isAnyTxUsed.Store(true)
	handler.writes.isAccountedFor.Store(true)
}

func (l *Listener) logUnusedTx(result event.Result) {
	const advice = "if this handler writes to the database or publishes messages, " +
		"make it use store.DB() and outbox.Publisher; otherwise, exclude it from Install"
	fields := watermill.LogFields{
		"handler":    result.Handler,
		"subscriber": result.SubscriberID,
		"events":     limits.UnusedTxThreshold,
	}

	// If other handlers use their transactions, the service is probably wired correctly, and this
	// handler only acts on a rare kind of event.
	if l.isAnyTxUsed.Load() {
		l.Logger.Info("idempotency: handler has not used the event's transaction yet; "+advice, fields)
		return
	}

	const line = "idempotency: no handler has used the event's transaction yet; " + advice
	l.Logger.Error(logs.RecordMistake(logs.UnusedTx, line), errUnprotected, fields)
}
