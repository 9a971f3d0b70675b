package wait

import (
	"sync/atomic"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/core/limits"
)

// Turns keeps events that change the same rows in different orders from colliding again and again. After a deadlock, some attempts
// of this process run one at a time.
type Turns struct {
	left    atomic.Int64
	running chan struct{}
}

// NewTurns returns turns that let all attempts pass.
func NewTurns() *Turns { return &Turns{running: make(chan struct{}, 1)} }

// Begin makes the next attempts take turns.
func (t *Turns) Begin() { t.left.Store(limits.TurnsAfterDeadlock) }

// Take waits until no other attempt runs, if there was a recent deadlock.
func (t *Turns) Take() (done func()) {
	if t.left.Load() <= 0 {
		return func() {}
	}
	select {
	case t.running <- struct{}{}:
		return func() { t.left.Add(-1); <-t.running }
	// An attempt that hangs must not stop all others.
	case <-time.After(limits.TurnTimeout):
		t.left.Store(0)
		return func() {}
	}
}
