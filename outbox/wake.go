package outbox

import (
	"context"
	"sync"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
)

// The bell is a token bucket that may go into debt. It has five tokens, gets one back with each poll interval, and loses one with each commit.
const (
	// maxQuietDebt stands for those tokens, so that five commits in a row wake the forwarder, as in a chain of handlers.
	maxQuietDebt = 5 * pollInterval
	// maxDebt keeps a gap in busy traffic from counting as quiet, unless it lasts for more than two seconds.
	maxDebt = 3 * maxQuietDebt
)

// bell lets a commit end the pause of a forwarder, but only while commits are rarer than polls. A poll would then find one message at a
// time anyway. With more traffic, the pause gathers messages into groups, which need far fewer statements.
type bell struct {
	rung chan struct{}

	mu sync.Mutex
	// paidAt is the time at which the bucket is full again.
	paidAt time.Time
}

func newBell() *bell { return &bell{rung: make(chan struct{}, 1)} }

// wakeAfterCommit lets the commit of a handler wake a forwarder of the table at p. Outside of handlers, the user commits, so nobody
// learns of it.
func (o *Outbox) wakeAfterCommit(ctx context.Context, p place) {
	if handler := handlerctx.From(ctx); handler != nil {
		if f := o.forwarderOf(p); f != nil {
			handler.WakeAfterCommit(f.bell) //nolint:contextcheck // The handler is the context.
		}
	}
}

// Wake implements [handlerctx.Waker].
func (b *bell) Wake() {
	b.mu.Lock()
	defer b.mu.Unlock()
	debt := min(max(time.Until(b.paidAt), 0)+pollInterval, maxDebt)
	b.paidAt = time.Now().Add(debt)
	if debt <= maxQuietDebt {
		signal(b.rung)
	}
}

// clear comes before each poll, which will see the messages of all commits so far. It reports whether the bell had rung.
func (b *bell) clear() bool {
	select {
	case <-b.rung:
		return true
	default:
		return false
	}
}

// ringsIf returns the channel of the bell, or else nil, which never has a signal.
func (b *bell) ringsIf(isListening bool) <-chan struct{} {
	if isListening {
		return b.rung
	}
	return nil
}

// pauseFor pauses for d, or until a channel has a signal. It reports whether that was rung.
func pauseFor(ctx context.Context, d time.Duration, rung, other <-chan struct{}) (isWoken bool) {
	select {
	case <-rung:
		return true
	case <-other:
	case <-time.After(d):
	case <-ctx.Done():
	}
	return false
}

// signal fills a channel with room for one signal.
func signal(ch chan<- struct{}) {
	select {
	case ch <- struct{}{}:
	default:
	}
}
