package outbox

import (
	"context"
	"sync"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
)

// commitWaker wakes a forwarder as soon as a handler commits a message, ahead of the next poll.
//
// It does so only while commits are less frequent than polls, when each poll would find a single
// message anyway. Under heavier traffic, waiting for the poll groups messages into batches, which
// takes far fewer statements.
//
// The rate limit is a token bucket that can go into debt, expressed as a duration: each commit adds
// one pollInterval of debt, which is paid off as time passes.
type commitWaker struct {
	// wakeups holds at most one pending wakeup.
	wakeups chan struct{}

	// mu guards debtPaidAt.
	mu         sync.Mutex
	debtPaidAt time.Time
}

const (
	// wakeThreshold is the most debt at which a commit still wakes the forwarder. It allows a burst
	// of five commits, such as from a chain of handlers.
	wakeThreshold = 5 * pollInterval

	// maxDebt caps the debt, so that wakeups resume once heavy traffic has paused for just over two
	// seconds. Shorter gaps don't count as light traffic.
	maxDebt = 3 * wakeThreshold
)

func newCommitWaker() *commitWaker {
	return &commitWaker{wakeups: make(chan struct{}, 1)}
}

// Wake implements [handlerctx.Waker].
func (w *commitWaker) Wake() {
	w.mu.Lock()
	defer w.mu.Unlock()

	unpaid := max(time.Until(w.debtPaidAt), 0)
	debt := min(unpaid+pollInterval, maxDebt)
	w.debtPaidAt = time.Now().Add(debt)

	if debt <= wakeThreshold {
		notify(w.wakeups)
	}
}

// clearPending discards any pending wakeup and reports whether there was one. Forwarders call it
// before each poll, since the poll will see everything that has been committed so far.
func (w *commitWaker) clearPending() bool {
	select {
	case <-w.wakeups:
		return true
	default:
		return false
	}
}

// wakeAfterCommit arranges for the handler's commit to wake a forwarder of the table at loc. It
// does nothing outside a handler, because the library can't tell when the user commits.
func (o *Outbox) wakeAfterCommit(ctx context.Context, loc location) {
	handler := handlerctx.From(ctx)
	if handler == nil {
		return
	}

	if f := runningForwarders.find(o, loc); f != nil {
		handler.WakeAfterCommit(f.waker)
	}
}

// notify sends a signal on a buffered channel, unless one is already pending.
func notify(ch chan<- struct{}) {
	select {
	case ch <- struct{}{}:
	default:
	}
}
