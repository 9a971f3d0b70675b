package wait

import (
	"sync"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/limits"
)

// OneByOneVariable names the environment variable that makes events run one at a time, so that an
// operator can find the one that crashes or hangs the process. An option would require a new build
// in the middle of the incident.
const OneByOneVariable = "IDEMPOTENCY_ONE_BY_ONE"

// Turns keeps events that lock the same rows in different orders from deadlocking over and over.
// After a deadlock, the subscriber's next [limits.TurnsAfterDeadlock] attempts run one at a time.
// Subscribers that haven't had a deadlock never wait.
//
// All subscribers with recent deadlocks share one queue, because the database's error doesn't say
// which subscriber the other transaction belonged to.
type Turns struct {
	isOneByOne bool

	// running is a semaphore held by the attempt whose turn it is.
	running chan struct{}

	// mu guards remaining, which counts for each subscriber ID how many more attempts must take
	// turns.
	mu        sync.Mutex
	remaining map[string]int
}

// NewTurns returns a Turns that initially lets all attempts run concurrently.
func NewTurns() *Turns {
	return &Turns{remaining: make(map[string]int), running: make(chan struct{}, 1)}
}

// NewOneByOneTurns returns a Turns that makes every attempt take turns, even without a deadlock.
func NewOneByOneTurns() *Turns {
	t := NewTurns()
	t.isOneByOne = true
	return t
}

// IsOneByOne reports whether every attempt takes turns, which also rules out batching.
func (t *Turns) IsOneByOne() bool {
	return t.isOneByOne
}

// Begin makes the subscriber's next attempts take turns. Call it after a deadlock.
func (t *Turns) Begin(subscriberID string) {
	t.mu.Lock()
	defer t.mu.Unlock()

	t.remaining[subscriberID] = limits.TurnsAfterDeadlock
}

// Take waits for the attempt's turn, or returns immediately if the subscriber doesn't have to take
// turns. Call done when the attempt has finished.
func (t *Turns) Take(subscriberID string) (done func()) {
	if t.isOneByOne {
		return t.takeOneByOne()
	}

	mustWait := t.consume(subscriberID)
	if !mustWait {
		return func() {}
	}

	select {
	case t.running <- struct{}{}:
		return func() { <-t.running }
	case <-time.After(limits.TurnTimeout):
		// The running attempt may be stuck. Stop taking turns, so that it doesn't hold up all the
		// others.
		t.end(subscriberID)
		return func() {}
	}
}

// takeOneByOne waits for the turn for as long as it takes, and limits how long the attempt can keep
// it instead. With a timeout on the wait, all the attempts at the back of a long queue would start
// at once.
func (t *Turns) takeOneByOne() (done func()) {
	t.running <- struct{}{}
	timer := time.AfterFunc(limits.TurnTimeout, func() { <-t.running })

	return func() {
		stillHasTurn := timer.Stop()
		if stillHasTurn {
			<-t.running
		}
	}
}

// consume uses one of the subscriber's remaining turns, and reports whether there were any.
func (t *Turns) consume(subscriberID string) bool {
	t.mu.Lock()
	defer t.mu.Unlock()

	remaining, hasTurns := t.remaining[subscriberID]
	if remaining > 1 {
		t.remaining[subscriberID] = remaining - 1
	} else {
		delete(t.remaining, subscriberID)
	}
	return hasTurns
}

// end lets the subscriber's attempts run concurrently again.
func (t *Turns) end(subscriberID string) {
	t.mu.Lock()
	defer t.mu.Unlock()

	delete(t.remaining, subscriberID)
}
