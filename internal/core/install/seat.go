package install

import (
	"context"
	"sync/atomic"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/limits"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
)

// seat is one handler's place for our middleware, inside all of the router's other middleware.
// Anything further in would run inside the transaction, where swallowing an error, as PoisonQueue
// does, commits the failed attempt.
//
// Watermill documents that the middleware added last runs last. We therefore append one just before
// each handler starts, which is after all of the user's calls and plugins. It wraps that handler,
// and does nothing for later ones.
//
// The handler's subscription delivers no message until the seat is taken. If Watermill ever built
// its chains at another time, the handler would stay idle instead of running unprotected.
type seat struct {
	// taken is closed once the handler has been wrapped.
	taken chan struct{}

	// isClosed is set once the seat has been taken or given up.
	isClosed atomic.Bool

	// isLeftOut is set before a message is delivered to a handler that isn't covered.
	isLeftOut atomic.Bool

	// stopped is closed when the handler is stopped. It's nil until the handler has subscribed.
	stopped <-chan struct{}
}

// reserveSeat appends our middleware for the handler that the router is about to start. The router
// starts one handler at a time, so no lock is needed.
func (in *installation) reserveSeat(router *message.Router) {
	// AddMiddleware doesn't lock the list, which the previous handler reads in its own goroutine.
	if in.newestSeat != nil {
		in.newestSeat.close()
	}

	s := &seat{taken: make(chan struct{})}
	in.newestSeat = s

	router.AddMiddleware(func(next message.HandlerFunc) message.HandlerFunc {
		if s.isClosed.Swap(true) {
			return next
		}
		close(s.taken)
		return in.middleware(s, next)
	})
}

// expectHandler records that the handler has subscribed with ctx, so the router is about to start it.
func (s *seat) expectHandler(ctx context.Context) {
	s.stopped = ctx.Done()
}

// awaitHandler reports whether the handler takes the seat before it's stopped.
func (s *seat) awaitHandler(stopped <-chan struct{}) bool {
	select {
	case <-s.taken:
		return true
	case <-stopped:
		// A stopped handler may still start, but if another decorator has failed, it never does.
		return wait.ClosesWithin(s.taken, limits.HandlerStartTimeout)
	}
}

// close waits for the seat's handler, and keeps any other handler from taking the seat.
func (s *seat) close() {
	if s.stopped != nil {
		s.awaitHandler(s.stopped)
	}
	s.isClosed.Store(true)
}
