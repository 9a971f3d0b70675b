package wait

import (
	"sync"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/core/limits"
)

// OneByOneVariable is the environment variable with which a person finds the event that kills or hangs a process. It is not an option,
// because that would take a new build during the incident.
const OneByOneVariable = "IDEMPOTENCY_ONE_BY_ONE"

// Turns keeps events that change the same rows in different orders from colliding again and again. After a deadlock, some attempts
// of that subscriber run one at a time. Subscribers without deadlocks never wait.
//
// The subscribers with recent deadlocks share one queue, because no database error says whose transaction was the other one.
type Turns struct {
	// IsOneByOne makes all attempts take turns, and rules out batches. Set it before the first attempt.
	IsOneByOne bool

	mu sync.Mutex
	// left has the number of turns that each subscriber must still take.
	left    map[string]int
	running chan struct{}
}

// NewTurns returns turns that let all attempts pass.
func NewTurns() *Turns { return &Turns{left: make(map[string]int), running: make(chan struct{}, 1)} }

// Begin makes the next attempts of a subscriber take turns.
func (t *Turns) Begin(subscriberID string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.left[subscriberID] = limits.TurnsAfterDeadlock
}

// Take waits until no other attempt has the turn, if the subscriber had a recent deadlock.
func (t *Turns) Take(subscriberID string) (done func()) {
	if t.IsOneByOne {
		return t.takeStrictly()
	}
	if !t.use(subscriberID, 1) {
		return func() {}
	}
	select {
	case t.running <- struct{}{}:
		return func() { <-t.running }
	// An attempt that hangs must not stop all others.
	case <-time.After(limits.TurnTimeout):
		t.use(subscriberID, limits.TurnsAfterDeadlock)
		return func() {}
	}
}

// takeStrictly limits how long an attempt keeps the turn. With a limit for the wait, the end of a long queue would run all at once.
func (t *Turns) takeStrictly() (done func()) {
	t.running <- struct{}{}
	timer := time.AfterFunc(limits.TurnTimeout, func() { <-t.running })
	return func() {
		if timer.Stop() {
			<-t.running
		}
	}
}

// use subtracts n of the subscriber's turns, and reports whether it had any.
func (t *Turns) use(subscriberID string, n int) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	left, hasTurns := t.left[subscriberID]
	if left > n {
		t.left[subscriberID] = left - n
	} else {
		delete(t.left, subscriberID)
	}
	return hasTurns
}
