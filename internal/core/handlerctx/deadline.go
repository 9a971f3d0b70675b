package handlerctx

import (
	"context"
	"database/sql"
	"fmt"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/core/compat"
	"github.com/watermill-idempotency/idempotency/internal/fault"
)

// A Timeout is the user's own decision, and it would expire again in the next attempt. So a handler
// that returns nil after it still commits, unless it has lost a statement or rows of the event's
// transaction. The store sees most such losses, and this file covers those that database/sql hides.

// ErrTimedOut fails an attempt whose Timeout has cost it a statement or rows.
var ErrTimedOut = fault.Incomplete(fmt.Errorf("the handler returned nil although its Timeout cost it a statement or rows; "+
	"raise the Timeout, or have the handler use context.WithoutCancel(msg.Context()) for its statements "+
	"(see docs/guides/middleware.md#timeout): %w", context.DeadlineExceeded))

// IsTimeout reports whether an expired deadline was the message's, rather than a shorter one that the
// handler gave to part of its work. Call it after [Context.Complete]. c may be nil.
func (c *Context) IsTimeout(deadline time.Time) bool {
	return c != nil && !c.timeout.IsZero() && !deadline.Before(c.timeout)
}

// noteTimeout records the message's deadline. A Timeout inside the transaction leaves its context on
// the message, and can only expire sooner than c.
func (c *Context) noteTimeout() {
	var ok bool
	if c.timeout, ok = c.Msg.Context().Deadline(); !ok {
		c.timeout, _ = c.Deadline()
	}
}

// KeepRows keeps the handler's Timeout from closing buffered rows that database/sql watches with
// ctx, until release is called. It returns nil if ctx has a cancellation of its own, which can't be
// held back.
//
// Once they were closed, a handler that only wanted the first row would look like one whose loop was
// cut short.
func KeepRows(ctx context.Context) (release func()) {
	c := From(ctx)
	if c == nil || ctx.Done() != c.watchedDone() {
		return nil
	}

	c.keptRows.Add(1)
	return func() { c.keptRows.Add(-1) }
}

// noteRefusedStatement is called by Done after the deadline.
func (c *Context) noteRefusedStatement(caller uintptr) {
	step := compat.SQLStepOf(caller)
	if step == compat.SQLRefusesOnDB || step == compat.SQLRefusesInTx && c.hasSQLTx() {
		c.ifRunning(func(*Context) { c.hasLostStatement = true })
	}
}

func (c *Context) hasSQLTx() bool {
	switch c.Tx.(type) {
	case LazyTx, *sql.Tx:
		return true
	default:
		return false
	}
}

// delayClosingRows is called by Err after the deadline. It blocks the goroutine that database/sql
// has started to close rows, until the handler returns.
func (c *Context) delayClosingRows(caller uintptr) {
	if c.keptRows.Load() == 0 || compat.SQLStepOf(caller) != compat.SQLClosesRows {
		return
	}

	returned := make(chan struct{})
	if c.ifRunning(func(*Context) { c.onReturn = append(c.onReturn, returned) }) {
		<-returned
	}
}
