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

// IsTimeout reports whether a deadline is the message's, rather than one that the handler gave to
// part of its work. Call it after [Context.Complete]. c may be nil.
func (c *Context) IsTimeout(deadline time.Time) bool {
	// A context without a deadline reports the zero time, which must not count as a match.
	if c == nil || deadline.IsZero() {
		return false
	}

	outer, _ := c.Deadline()
	return deadline.Equal(outer) || deadline.Equal(c.innerDeadline)
}

// noteRefusedStatement is called by Done after the deadline.
func (c *Context) noteRefusedStatement(caller uintptr) {
	refusal := compat.SQLRefusalOf(caller)
	if refusal == compat.RefusedOnDB || (refusal == compat.RefusedInTx && c.hasSQLTx()) {
		c.ifRunning(func(*Context) { c.hasLostStatement = true })
	}
}

func (c *Context) hasSQLTx() bool {
	switch tx := c.Tx.(type) {
	case LazyTx:
		return tx.HasSQLTx()
	case *sql.Tx:
		return true
	default:
		return false
	}
}
