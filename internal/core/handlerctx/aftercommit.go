package handlerctx

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/core/rerun"
	"github.com/watermill-idempotency/idempotency/internal/fault"
)

// afterCommitCallback is skipped if the handler rolls back a savepoint that it was registered in.
type afterCommitCallback struct {
	fn func(ctx context.Context) error
	in savepoints
}

// AfterCommit registers a callback for [Context.RunAfterCommit]. It returns an error if ctx doesn't
// belong to a running handler.
func AfterCommit(ctx context.Context, fn func(ctx context.Context) error) error {
	c := From(ctx)
	callback := afterCommitCallback{fn: fn, in: c.openSavepoints()}

	err := withRunningHandler(ctx, func(*Context) {
		c.Tracer.TxUsed(c)
		c.afterCommit = append(c.afterCommit, callback)
	})
	if err == nil || c == nil {
		return err
	}

	// After the commit, the caller's writes go to the pool, so it has to act as outside a handler.
	if waitErr := c.AwaitCommit(ctx); waitErr != nil {
		return waitErr
	}
	return fmt.Errorf("%w: %w", err, fault.ErrNoTx)
}

// RunAfterCommit runs the [AfterCommit] callbacks that haven't run yet, and reports whether they
// used up their shared timeout. Their errors are only logged, since the event has already
// committed.
func (c *Context) RunAfterCommit(
	ctx context.Context,
	timeout time.Duration,
	info func() event.Info,
) (hasTimedOut bool) {
	// If COMMIT got no response, this is the first that the handler's goroutines hear of it.
	c.Settle(OutcomeCommitted)

	// No lock is needed, because nothing can be registered once the handler has returned.
	callbacks := c.afterCommit
	c.afterCommit = nil

	// A replayed event's callbacks ran when it was first processed.
	if len(callbacks) == 0 || rerun.From(ctx) != nil {
		return false
	}

	// A callback may publish with its handler's context, or with that of another event in the
	// batch, instead of the one we pass it. The flag tells [AwaitsCommit] about the commit in those
	// cases too.
	first := c.firstInBatch()
	first.isAfterCommit.Store(true)
	defer first.isAfterCommit.Store(false)

	deadline := time.Now().Add(timeout)
	ctx = WithScope(context.WithoutCancel(ctx), Committed)
	ctx = context.WithValue(ctx, callbackOwnerKey{}, c)
	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()

	for _, callback := range callbacks {
		if callback.in.isUndone() {
			continue
		}

		if err := fault.Guard(func() error { return callback.fn(ctx) }); err != nil {
			const line = "idempotency: function of AfterCommit failed; " +
				"the event has already committed, and the callback won't be retried"
			c.Logger.Error(line, err, info().Fields())
		}
	}

	// Check the clock rather than ctx.Err, because a socket with the same deadline may time out
	// just before ctx does.
	return time.Until(deadline) <= 0
}

// callbackOwnerKey finds the *[Context] of the handler that registered an [AfterCommit] callback.
type callbackOwnerKey struct{}

// Origin is like [From], but also finds the handler from the context of an [AfterCommit] callback.
func Origin(ctx context.Context) *Context {
	if c := From(ctx); c != nil {
		return c
	}

	c, _ := ctx.Value(callbackOwnerKey{}).(*Context)
	return c
}

// Waker is something that waits for commits, such as the outbox's forwarder. Implementations must
// be comparable.
type Waker interface {
	// Wake must not block.
	Wake()
}

// WakeAfterCommit registers w to be woken by [Context.Wake], once for the whole batch. Unlike
// [AfterCommit], it has no effect that a handler or a [Tracer] could observe.
func (c *Context) WakeAfterCommit(w Waker) {
	c.firstInBatch().ifRunning(func(first *Context) {
		if !slices.Contains(first.wakers, w) {
			first.wakers = append(first.wakers, w)
		}
	})
}

// Wake notifies the registered Wakers. Call it after the commit, when the list can no longer change
// and needs no lock. In a batch, only the first event's context has any Wakers.
func (c *Context) Wake() {
	for _, w := range c.wakers {
		w.Wake()
	}
}

// SharesTx reports whether other, which may be nil, has the same transaction as c.
func (c *Context) SharesTx(other *Context) bool {
	return other != nil && other.firstInBatch() == c.firstInBatch()
}

// firstInBatch returns the context that holds the state shared by c's whole batch. For an event
// that runs alone, that's c itself.
func (c *Context) firstInBatch() *Context {
	if c.First != nil {
		return c.First
	}
	return c
}
