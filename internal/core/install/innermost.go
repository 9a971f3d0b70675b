package install

import (
	"context"
	"sync/atomic"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/limits"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
)

// innermost keeps a middleware inside all others of a router, so that none can hide an error inside the transaction. A router only
// appends middleware. So the middleware is added again for each handler that starts after router.Run, and only its last copy acts.
//
// The router's AddMiddleware takes no lock, and each handler reads the list in its own goroutine when it starts. So a handler must have
// read the list before the next one may add to it. The router starts one handler at a time, under a lock that guards the plain fields.
type innermost struct {
	router     *message.Router
	middleware message.HandlerMiddleware
	copies     int64
	// acting is the number of the last copy that a handler has got.
	acting atomic.Int64

	// hasRead gets a value for each handler that has read the list.
	hasRead chan struct{}
	// stopped is nil unless a handler has subscribed, and may not have read the list yet.
	stopped <-chan struct{}
}

func newInnermost(router *message.Router, middleware message.HandlerMiddleware) *innermost {
	return &innermost{router: router, middleware: middleware, hasRead: make(chan struct{}, 1)}
}

// add appends a copy of the middleware.
func (i *innermost) add() {
	i.copies++
	number := i.copies
	// The router wraps a handler from the inside out, so its last copy comes here first.
	i.router.AddMiddleware(func(next message.HandlerFunc) message.HandlerFunc {
		if number < i.acting.Load() {
			return next
		}
		i.acting.Store(number)
		select {
		case i.hasRead <- struct{}{}:
		default:
		}
		return i.middleware(next)
	})
}

// beforeSubscribe is called for each handler that the router is about to start.
func (i *innermost) beforeSubscribe() {
	// The wait has no time limit while the previous handler may still run, because another copy would switch off all that it has.
	if i.stopped != nil {
		select {
		case <-i.hasRead:
		case <-i.stopped:
			wait.ClosesWithin(i.hasRead, limits.HandlerStart)
		}
	}
	i.stopped = nil
	// The first handlers keep the copy of Install's plugin, because programs use a later plugin to run middleware inside the transaction.
	if i.router.IsRunning() {
		i.add()
	}
}

// subscribed notes that the handler has subscribed with ctx.
func (i *innermost) subscribed(ctx context.Context) { i.stopped = ctx.Done() }
