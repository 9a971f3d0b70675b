package handlerctx

import (
	"context"
	"database/sql"
	"errors"
	"fmt"

	"github.com/watermill-idempotency/idempotency/internal/core/fault"
)

var (
	errHandlersTx = errors.New("an OnFinalFailure callback can't use the failed handler's context or transaction; " +
		"use the context that the callback receives")

	errCallInCallback = fault.Permanent(errors.New("an OnFinalFailure callback can't use Call.Once; " +
		"publish a message through the outbox, and make the call in that message's handler"))
)

// FailureCallback takes the place of a handler whose event has failed for good.
type FailureCallback func(ctx context.Context, cause error) error

// OnFinalFailure registers a callback for [Context.RunFailureCallbacks]. It returns an error if ctx
// doesn't belong to a running handler.
func OnFinalFailure(ctx context.Context, fn FailureCallback) error {
	return withRunningHandler(ctx, func(c *Context) {
		c.onFinalFailure = append(c.onFinalFailure, fn)
	})
}

// WrapFailureCallbacks lets idempotencytest observe the callbacks that have been registered so far,
// since they don't pass through the router's middleware.
func (c *Context) WrapFailureCallbacks(wrap func(FailureCallback) FailureCallback) {
	c.ifRunning(func(*Context) {
		for i, callback := range c.onFinalFailure {
			c.onFinalFailure[i] = wrap(callback)
		}
	})
}

// HasFailureCallbacks reports whether the handler, which must have returned, called
// [OnFinalFailure]. c may be nil.
func (c *Context) HasFailureCallbacks() bool {
	return c != nil && len(c.onFinalFailure) > 0
}

// RunFailureCallbacks runs the callbacks that c's handler registered before it failed with cause,
// and stops at the first error. They get successor, which has a new transaction.
func (c *Context) RunFailureCallbacks(successor *Context, cause error) error {
	c.successor.Store(successor)

	for _, callback := range c.onFinalFailure {
		err := callback(successor, cause)
		if err == nil {
			continue
		}

		// A callback is usually a closure, so it's easy to use the handler's variables by mistake.
		isOtherTx := errors.Is(err, fault.ErrTxEnded) || errors.Is(err, sql.ErrTxDone)
		isOtherContext := errors.Is(err, context.Canceled) && successor.Err() == nil
		if (isOtherTx || isOtherContext) && !errors.Is(err, cause) {
			return fmt.Errorf("%w: %w", errHandlersTx, err)
		}
		return err
	}
	return nil
}
