package idempotency

import (
	"errors"
	"sync/atomic"
	"time"
)

// turns keeps events that change the same rows in different orders from colliding again and again. After a deadlock, some attempts
// of this process run one at a time.
type turns struct {
	left    atomic.Int64
	running chan struct{}
}

// take waits for the turn of an attempt, if they take turns.
func (t *turns) take() (done func()) {
	if t.left.Load() <= 0 {
		return func() {}
	}
	select {
	case t.running <- struct{}{}:
		return func() { t.left.Add(-1); <-t.running }
	case <-time.After(turnTimeout): // another attempt hangs
		t.left.Store(0)
		return func() {}
	}
}

// isDeadlock reports whether PostgreSQL ended a transaction because of a deadlock. Serialization failures need no turns: the other
// transaction has committed, and the server noticed at once.
func isDeadlock(err error) bool {
	var database interface{ SQLState() string }
	return errors.As(err, &database) && database.SQLState() == "40P01"
}
