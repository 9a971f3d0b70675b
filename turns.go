package idempotency

import (
	"sync/atomic"
	"time"
)

// turns keeps events that change the same rows in different orders from colliding again and again. After a deadlock, some attempts
// of this process run one at a time.
type turns struct {
	left    atomic.Int64
	running chan struct{}
}

// take waits until no other attempt runs, if there was a recent deadlock.
func (t *turns) take() (done func()) {
	if t.left.Load() <= 0 {
		return func() {}
	}
	select {
	case t.running <- struct{}{}:
		return func() { t.left.Add(-1); <-t.running }
	// An attempt that hangs must not stop all others.
	case <-time.After(turnTimeout):
		t.left.Store(0)
		return func() {}
	}
}
