package install

import (
	"context"
	"sync/atomic"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/limits"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
)

// innermost keeps a middleware inside all others of a router, so that none can hide an error inside the transaction. A router only
// appends middleware. So the middleware is added again just before each handler starts, and only its last copy acts.
//
// The router's AddMiddleware takes no lock, and each handler reads the list in its own goroutine when it starts. So a handler must have
// read the list before the next one may add to it. The router starts one handler at a time, under a lock that guards the plain fields.
type innermost struct {
	router     *message.Router
	middleware message.HandlerMiddleware
	copies     int64
	// acting is the number of the last copy that a handler has got.
	acting atomic.Int64

	// hasRead is closed when a handler has got the last copy.
	hasRead <-chan struct{}
	// stopped is nil unless the handler for which that copy was added has subscribed.
	stopped <-chan struct{}
}

// add appends a copy of the middleware, for the handler that the router is about to start.
func (i *innermost) add() {
	if i.stopped != nil {
		i.awaitPrevious()
	}
	i.copies++
	number, hasRead := i.copies, make(chan struct{})
	i.hasRead, i.stopped = hasRead, nil
	// The router wraps a handler from the inside out, so its last copy comes here first.
	i.router.AddMiddleware(func(next message.HandlerFunc) message.HandlerFunc {
		if number < i.acting.Load() {
			return next
		}
		if i.acting.Swap(number) != number {
			close(hasRead)
		}
		return i.middleware(next)
	})
}

// awaitPrevious has no time limit while the previous handler may still run, because the next copy would switch off all that it has.
func (i *innermost) awaitPrevious() {
	select {
	case <-i.hasRead:
	case <-i.stopped:
		wait.ClosesWithin(i.hasRead, limits.HandlerStart)
	}
}

// subscribed notes that the handler has subscribed with ctx.
func (i *innermost) subscribed(ctx context.Context) { i.stopped = ctx.Done() }
