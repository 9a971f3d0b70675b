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

// This file reports writes that miss the event's transaction.

var errUnprotected = errors.New("writes are not protected; if that is intended, name the handler in idempotency.WithUnprotectedWrites")

const (
	outerTx = "idempotency: other middleware has a transaction open that commits after the claim, so a crash can lose the event; " +
		"remove that middleware, or wrap the handler's function in it as docs/guides/one-transaction.md shows"
	neverUsed  = "idempotency: no handler has used the event's transaction yet; " + useTheTx
	notUsedYet = "idempotency: handler has not used the event's transaction yet; " + useTheTx
	useTheTx   = "if it has written or published, give it store.DB() and outbox.Publisher; if it never does, leave it out of Install"
)

var misses = [...]struct {
	label logs.Label
	line  string
}{
	handlerctx.NoContext: {logs.NoContext, "idempotency: statement ran without the message's context, outside the event's transaction; " +
		"pass msg.Context(), in GORM with db.WithContext"},
	handlerctx.KeptConn: {logs.KeptConn, "idempotency: a Conn or Tx was first used without the message's context, so a retry repeats its writes; " +
		"get it inside the handler, and pass msg.Context(), as with BeginTx in place of Begin"},
	handlerctx.OtherStore: {logs.OtherStore, "idempotency: handler wrote through the DB of another store, so a retry repeats that write; " +
		"use the DB of the event's store, or give each database its own handler as docs/guides/stores.md shows"},
	handlerctx.NoMessageContext: {logs.NoMessageContext, "idempotency: message was published without the handler's context, so it leaves before the commit; " +
		"pass msg.Context() to its SetContext, or to your bus"},
	handlerctx.RefusedWithoutContext: {logs.RefusedWithoutContext, "idempotency: outbox refused a message without the handler's context; " +
		"pass msg.Context() to its SetContext, or to your bus"},
	handlerctx.TooLate: {logs.TooLate, "idempotency: statement or message was refused, because its handler had returned, and the event counts as processed; " +
		"wait for the goroutine in the handler, or leave the handler out of Install"},
}

// writes is what a [Listener] knows about the writes of one handler.
type writes struct {
	statements unjoined.Watcher
	hasMissed  [len(misses)]atomic.Bool
	hasOuterTx atomic.Bool
	// isKnown reports whether the handler has used its transaction, or a log line has said why it does not.
	isKnown atomic.Bool
	// unknown counts the processed events until then.
	unknown atomic.Int64
}

// Handle runs the handler, and logs if it runs a statement on a store's DB without its context.
func (l *Listener) Handle(info event.Info, tx any, run func()) {
	w := &l.handler(info.SubscriberID, info.Handler).writes
	// The search for such statements is slow while a handler has them.
	if w.hasMissed[handlerctx.NoContext].Load() || l.IsUnprotected(info.Handler) {
		run()
		return
	}
	w.statements.Watch(tx, run, func(miss handlerctx.Miss, place string) {
		if w.isFirstMiss(miss) {
			l.logMiss(miss, place, info.Fields())
		}
	})
}

// TxMissed logs a statement that has missed the transaction, although it had the handler's context.
func (l *Listener) TxMissed(c *handlerctx.Context, miss handlerctx.Miss) {
	// Nobody wants a statement to be refused, so no option turns that line off.
	isIntended := miss != handlerctx.TooLate && l.IsUnprotected(c.Handler)
	if !isIntended && l.handler(c.Key.SubscriberID, c.Handler).writes.isFirstMiss(miss) {
		l.logMiss(miss, unjoined.Place(), c.Fields())
	}
}

// TxUsed notes that the handler relies on its transaction.
func (l *Listener) TxUsed(c *handlerctx.Context) { l.noteUse(l.handler(c.Key.SubscriberID, c.Handler)) }

func (l *Listener) noteUse(h *handler) {
	l.isAnyTxUsed.Store(true)
	h.writes.isKnown.Store(true)
}

// isFirstMiss reports whether the caller must log a miss. An outer transaction causes misses too, and has its own line.
func (w *writes) isFirstMiss(miss handlerctx.Miss) bool {
	w.isKnown.Store(true)
	// A transaction that a handler begins without its context misses in both ways.
	if miss == handlerctx.KeptConn {
		miss = handlerctx.NoContext
	}
	return !w.hasMissed[miss].Swap(true) && !w.hasOuterTx.Load()
}

func (l *Listener) logMiss(miss handlerctx.Miss, place string, fields watermill.LogFields) {
	cause := errUnprotected
	switch miss { //nolint:exhaustive // The others may be intended.
	case handlerctx.TooLate:
		cause = fault.ErrTxEnded
	case handlerctx.RefusedWithoutContext:
		cause = fault.ErrNoTx
	}
	l.Logger.Error(logs.Mistake(misses[miss].label, misses[miss].line), cause, fields.Add(watermill.LogFields{"statement_at": place}))
}

// checkOuterTx runs before the claim, which may have to wait for the connection or the locks of the outer transaction.
func (l *Listener) checkOuterTx(ctx context.Context, info event.Info) {
	if !unjoined.HasOpenTx(ctx) || l.IsUnprotected(info.Handler) {
		return
	}
	w := &l.handler(info.SubscriberID, info.Handler).writes
	w.isKnown.Store(true)
	if !w.hasOuterTx.Swap(true) {
		l.Logger.Error(logs.Mistake(logs.OuterTx, outerTx), errUnprotected, info.Fields())
	}
}

// countUnused logs a handler whose transactions have held nothing but claims. If other handlers use theirs, the service is probably
// wired correctly, and this one only waits for a rare kind of event.
func (l *Listener) countUnused(h *handler, r event.Result) {
	if r.Produced > 0 {
		l.noteUse(h)
	}
	if r.Outcome != event.Processed || h.writes.isKnown.Load() || h.writes.unknown.Add(1) != limits.ManyUnused || l.IsUnprotected(r.Handler) {
		return
	}
	fields := watermill.LogFields{"handler": r.Handler, "subscriber": r.SubscriberID, "events": limits.ManyUnused}
	if l.isAnyTxUsed.Load() {
		l.Logger.Info(notUsedYet, fields)
		return
	}
	l.Logger.Error(logs.Mistake(logs.UnusedTx, neverUsed), errUnprotected, fields)
}
