package handlerctx

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/fault"
	"github.com/watermill-idempotency/idempotency/internal/limits"
)

// A handler's goroutines may outlive it. What they've begun in the event's transaction gets to
// finish there before the commit. Anything later waits for the outcome, and runs outside the
// transaction if that has committed. It's refused after a rollback, since the retry will repeat it.

// Outcome is what became of a handler's transaction.
type Outcome int32

const (
	outcomePending Outcome = iota

	// OutcomeUnknown means that COMMIT got no response, and a delivery has ended without finding out
	// more. Another delivery in the same batch still may.
	OutcomeUnknown

	// OutcomeRolledBack means that the attempt has failed.
	OutcomeRolledBack

	// OutcomeCommitted means that the event is processed.
	OutcomeCommitted
)

// lateWork coordinates a handler's goroutines with the end of its transaction. In a batch, only the
// first event's is used. The Context's lock guards it, except that outcome may be read without.
type lateWork struct {
	// calls counts the calls between [Context.Join] and [Context.Leave], and openTxs the transactions
	// from [KeepOpen].
	calls, openTxs int32

	outcome atomic.Int32

	hasReturned bool

	// hasWaitedOut is set once [limits.OpenTxWait] is over.
	hasWaitedOut bool

	// changed and settled are nil until something has to wait for them.
	changed *sync.Cond
	settled chan struct{}
}

func (l *lateWork) waitsForTx() bool {
	return l.openTxs > 0 && !l.hasWaitedOut
}

func (l *lateWork) delaysCommit() bool {
	return l.calls > 0 || l.waitsForTx()
}

// Join reports whether a statement or message can still become part of the transaction. If so, the
// commit waits until the caller calls [Context.Leave]. Otherwise, call [Context.AwaitCommit].
func (c *Context) Join() (ok bool) {
	first := c.firstInBatch()
	first.ifRunning(func(*Context) {
		// A transaction that the commit is waiting for may in turn be waiting for this call.
		ok = !first.late.hasReturned || first.late.waitsForTx()
		if ok {
			first.late.calls++
		}
	})
	return ok
}

// Leave ends a call that [Context.Join] has admitted. c may be nil.
func (c *Context) Leave() {
	if c != nil {
		c.updateLateWork(func(l *lateWork) { l.calls-- })
	}
}

// HasReturned reports whether the handler has returned nil, although the commit may still be waiting
// for its goroutines. c may be nil.
func (c *Context) HasReturned() (hasReturned bool) {
	if c != nil {
		first := c.firstInBatch()
		first.ifRunning(func(*Context) { hasReturned = first.late.hasReturned })
	}
	return hasReturned
}

// KeepOpen delays the commit for a transaction that was begun with ctx on the store's DB, until
// release is called or [limits.OpenTxWait] is over. release may be called more than once.
func KeepOpen(ctx context.Context) (release func()) {
	c := From(ctx)

	// database/sql rolls a transaction back when its context ends, so a handler that passes its own
	// context needn't end a transaction that has only read.
	if c == nil || (ctx.Done() != nil && UnwatchedDone(ctx) == c.Context.Done()) {
		return func() {}
	}

	c.updateLateWork(func(l *lateWork) { l.openTxs++ })

	isReleased := false
	return func() {
		c.updateLateWork(func(l *lateWork) {
			if !isReleased {
				isReleased = true
				l.openTxs--
			}
		})
	}
}

// awaitJoinedWork is called when the handler has succeeded. It waits for the work that its goroutines
// have begun in the transaction.
func (c *Context) awaitJoinedWork() {
	c.mu.Lock()
	defer c.mu.Unlock()

	c.late.hasReturned = true
	if !c.late.delaysCommit() {
		return
	}

	timer := time.AfterFunc(limits.OpenTxWait, func() {
		c.updateLateWork(func(l *lateWork) { l.hasWaitedOut = true })
	})
	defer timer.Stop()

	c.late.changed = sync.NewCond(&c.mu)
	for c.late.delaysCommit() {
		c.late.changed.Wait()
	}
}

func (c *Context) updateLateWork(update func(l *lateWork)) {
	first := c.firstInBatch()
	first.mu.Lock()
	defer first.mu.Unlock()

	update(&first.late)
	if first.late.changed != nil {
		first.late.changed.Signal()
	}
}

// Settle records the outcome of the transaction, unless that's already known. Every context whose
// handler has run needs this call, or its goroutines could wait forever.
func (c *Context) Settle(outcome Outcome) {
	if c.outcome() > OutcomeUnknown {
		return
	}

	c.updateLateWork(func(l *lateWork) {
		if c.outcome() <= OutcomeUnknown {
			l.outcome.Store(int32(outcome))
		}
		if l.settled != nil {
			close(l.settled)
			l.settled = nil
		}
	})
}

// AwaitCommit waits for the outcome of the transaction, and returns nil if it has committed.
// Otherwise, the error wraps [fault.ErrTxEnded], or ctx's error if ctx has ended first.
func (c *Context) AwaitCommit(ctx context.Context) error {
	var settled chan struct{}
	c.updateLateWork(func(l *lateWork) {
		if l.settled == nil && c.outcome() == outcomePending {
			l.settled = make(chan struct{})
		}
		settled = l.settled
	})

	if settled != nil {
		select {
		case <-settled:
		case <-ctx.Done():
		}
	}

	switch c.outcome() {
	case OutcomeCommitted:
		return nil
	case OutcomeRolledBack:
		return fmt.Errorf("%w and its attempt has failed", c.endedError())
	case OutcomeUnknown:
		return fmt.Errorf("%w and it's unknown whether its event has committed", c.endedError())
	case outcomePending:
	}
	return fmt.Errorf("idempotency: event %q: wait for the commit: %w", c.Key.EventID, ctx.Err())
}

func (c *Context) outcome() Outcome {
	return Outcome(c.firstInBatch().late.outcome.Load())
}

// ReportLateUse logs that a call was refused because the handler had returned. If the attempt failed,
// nothing is logged, since the retry will repeat the call. c may be nil.
func (c *Context) ReportLateUse() {
	if c == nil || c.outcome() == OutcomeRolledBack {
		return
	}

	c.mu.Lock()
	hasSucceeded := c.state == stateSucceeded && c.rollbackCause == nil
	c.mu.Unlock()

	if hasSucceeded {
		const line = "idempotency: a call was refused because its handler had returned, " +
			"and that work is lost if the event counts as processed; " +
			"make the handler wait for its goroutines (see docs/guides/one-transaction.md#goroutines)"
		c.Logger.Error(line, fault.ErrTxEnded, c.Fields())
	}
}
