package handlertx

import (
	"context"
	"sync/atomic"

	"github.com/watermill-idempotency/idempotency/internal/core/event"
)

// usage records how the handler has used the transaction. It's safe for concurrent use.
type usage struct {
	// hasSent is set once the handler has tried to run a statement, and hasWritten once it has
	// tried to write. Statements count even if they fail.
	hasSent    atomic.Bool
	hasWritten atomic.Bool

	// isBypassed is set once the handler is able to run statements that [EventTx.Run] doesn't see.
	isBypassed atomic.Bool

	// isExposed is set by [EventTx.Expose]. It makes [Savepoint.mayHaveWrittenLocked] assume that
	// such statements write, so that a rollback is never skipped.
	isExposed atomic.Bool
}

// Writes tells the middleware whether the handler has used the transaction, and whether it has
// written in it. Only known writes count, so [EventTx.Expose] alone results in
// [event.NoKnownWrite].
func (e *EventTx) Writes() event.Writes {
	switch {
	case e.usage.hasWritten.Load():
		return event.HasWritten
	case e.usage.hasSent.Load() || e.usage.isBypassed.Load():
		return event.NoKnownWrite
	default:
		return event.NoStatement
	}
}

// AllowBypass prepares the transaction for statements that don't go through [EventTx.Run]. Such
// statements could end up inside a spare savepoint, so it releases the current one and prevents new
// ones. It's safe for concurrent use.
func (e *EventTx) AllowBypass() {
	e.usage.isBypassed.Store(true)

	// There's never a spare savepoint while a statement is running, so this check also keeps a
	// statement's callbacks from deadlocking on the session's mutex.
	if e.spare.name.Load() == nil {
		return
	}

	// The error can be ignored, because a failed release keeps the event from committing.
	ctx := context.Background()
	_ = e.Do(ctx, func() error { return e.ReleaseSpareSavepoint(ctx) })
}

// Expose records that the handler has taken the driver's connection. It's like
// [EventTx.AllowBypass], but also assumes that the handler uses the connection to write or to end
// the transaction. It's safe for concurrent use.
func (e *EventTx) Expose() {
	e.usage.isExposed.Store(true)
	e.mayHaveEnded.Store(true)
	e.AllowBypass()
}
