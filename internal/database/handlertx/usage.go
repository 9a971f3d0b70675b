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

	// isBypassed is set once the handler is able to run statements that [Event.Run] doesn't see.
	isBypassed atomic.Bool

	// isExposed is set if such statements must also be assumed to write. See [Event.Expose].
	isExposed atomic.Bool
}

// Writes tells the middleware whether the handler has used the transaction, and whether it has
// written in it.
func (e *Event) Writes() event.Writes {
	switch {
	case e.usage.hasWritten.Load():
		return event.HasWritten
	case e.usage.hasSent.Load() || e.usage.isBypassed.Load():
		return event.NoKnownWrite
	default:
		return event.NoStatement
	}
}

// AllowBypass prepares the transaction for statements that don't go through [Event.Run]. Such
// statements could end up inside a spare savepoint, so it releases the current one and prevents new
// ones. It's safe for concurrent use.
func (e *Event) AllowBypass() {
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

// Expose records that the handler has taken the driver's connection. It's like [Event.AllowBypass],
// but also assumes that the handler uses the connection to write or to end the transaction. It's
// safe for concurrent use.
func (e *Event) Expose() {
	e.usage.isExposed.Store(true)
	e.mayHaveEnded.Store(true)
	e.AllowBypass()
}
