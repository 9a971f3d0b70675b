package install

import (
	"context"
	"sync/atomic"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/limits"
	"github.com/watermill-idempotency/idempotency/internal/wait"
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
	isClosed  atomic.Bool
	isGivenUp atomic.Bool

	// isLeftOut is set before a message is delivered to a handler that isn't covered.
	isLeftOut atomic.Bool

	// stopped holds a channel that's closed when the handler is stopped, once the handler has
	// subscribed. Another decorator may put that off, or subscribe in a goroutine of its own.
	stopped atomic.Value
}

// reserveSeat appends our middleware for the handler that the router is about to start. The router
// starts one handler at a time.
func (in *installation) reserveSeat(router *message.Router) *seat {
	// AddMiddleware doesn't lock the list, which the previous handler reads in its own goroutine.
	if previous := in.newestSeat.Load(); previous != nil {
		previous.close()
	}

	s := &seat{taken: make(chan struct{})}
	in.newestSeat.Store(s)

	router.AddMiddleware(func(next message.HandlerFunc) message.HandlerFunc {
		if s.isClosed.Swap(true) {
			return next
		}
		close(s.taken)
		return in.middleware(s, next)
	})
	return s
}

// currentSeat returns the seat of the subscription's handler. If a handler fails to start, the next
// call to RunHandlers wraps its subscription in another, and the two share the newer seat.
func (s *subscription) currentSeat() *seat {
	if s.seat.isGivenUp.Load() {
		return s.installation.newestSeat.Load()
	}
	return s.seat
}

// expectHandler records that the handler has subscribed with ctx, so the router is about to start it.
func (s *seat) expectHandler(ctx context.Context) {
	s.stopped.Store(ctx.Done())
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
	if stopped, _ := s.stopped.Load().(<-chan struct{}); stopped != nil {
		s.awaitHandler(stopped)
	} else {
		// Either the handler has failed to start, or another decorator has let it start unsubscribed.
		wait.ClosesWithin(s.taken, limits.HandlerStartTimeout)
	}
	s.isGivenUp.Store(!s.isClosed.Swap(true))
}
