package install

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/limits"
)

// innermost keeps our middleware inside all of a router's other middleware. Anything further in
// would run inside the transaction, where swallowing an error, as PoisonQueue does, commits the
// failed attempt.
//
// A router can only append middleware, and the user may append more after router.Run. So we append
// another copy of ours for each handler that starts late, and every copy but the last does nothing.
//
// Router.AddMiddleware doesn't lock the middleware list, and each handler reads the list in its own
// goroutine as it starts. We therefore wait until one handler has read the list before appending
// for the next. If Watermill changes when the list is read, other middleware could end up inside
// the transaction. TestInstall guards against that.
//
// For each handler, the subscriber decorator calls prepareForNextHandler, Subscribe calls
// expectListRead, and the handler's goroutine calls applyCopy, which lets the next handler proceed.
//
// The fields need no mutex, because the router starts one handler at a time under its own lock.
// Only activeCopy and listRead change in the handlers' goroutines.
type innermost struct {
	router     *message.Router
	middleware message.HandlerMiddleware

	// copies counts the copies appended so far, which are numbered from 1.
	copies int64

	// activeCopy is the number of the newest copy that has wrapped a handler.
	activeCopy atomic.Int64

	// listRead receives a value each time a handler has read the middleware list.
	listRead chan struct{}

	// previousStopped is closed when the handler that subscribed last is stopped. It's nil if there
	// is no handler to wait for.
	previousStopped <-chan struct{}
}

func newInnermost(router *message.Router, middleware message.HandlerMiddleware) *innermost {
	return &innermost{
		router:     router,
		middleware: middleware,
		listRead:   make(chan struct{}, 1),
	}
}

// addCopy appends a copy of the middleware to the router.
func (m *innermost) addCopy() {
	m.copies++
	number := m.copies

	m.router.AddMiddleware(func(next message.HandlerFunc) message.HandlerFunc {
		return m.applyCopy(number, next)
	})
}

// applyCopy wraps a handler in the middleware, unless a newer copy has already done so. The router
// wraps a handler from the inside out, so the newest copy gets here first.
func (m *innermost) applyCopy(number int64, next message.HandlerFunc) message.HandlerFunc {
	if number < m.activeCopy.Load() {
		return next
	}
	m.activeCopy.Store(number)

	// Signal waitForPreviousHandler without ever blocking the handler.
	select {
	case m.listRead <- struct{}{}:
	default:
	}
	return m.middleware(next)
}

// prepareForNextHandler waits until the middleware list is safe to change, and prepares it for the
// handler that the router is about to start.
func (m *innermost) prepareForNextHandler() {
	m.waitForPreviousHandler()

	// Handlers that start with the router keep the copy that Install's plugin added, because some
	// programs deliberately use a later plugin to run middleware inside the transaction.
	if m.router.IsRunning() {
		m.addCopy()
	}
}

// expectListRead records that a handler has subscribed with ctx and is about to read the middleware
// list.
func (m *innermost) expectListRead(ctx context.Context) {
	m.previousStopped = ctx.Done()
}

// waitForPreviousHandler waits until the handler that subscribed last has read the middleware list.
// There's no timeout as long as that handler may still run, because a newer copy would disable all
// of the handler's copies and leave it unprotected.
func (m *innermost) waitForPreviousHandler() {
	if m.previousStopped == nil {
		return
	}

	select {
	case <-m.listRead:
	case <-m.previousStopped:
		// A stopped handler may still read the list, but if another decorator has failed, the
		// router never starts its goroutine.
		select {
		case <-m.listRead:
		case <-time.After(limits.HandlerStartTimeout):
		}
	}
	m.previousStopped = nil
}
