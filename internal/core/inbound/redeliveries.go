package inbound

import (
	"sync"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/core/limits"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
)

// Redeliveries remembers events that came back to this process after a nack, so that they do not spin, or not silently.
type Redeliveries struct {
	mu     sync.Mutex
	events map[event.Key]redelivery
}

type redelivery struct {
	times int
	since time.Time
	// isStuck reports whether the event has been redelivered for longer than [limits.NoProgress].
	isStuck bool
	// nacked belongs to the last delivery.
	nacked <-chan struct{}
}

// Count notes a delivery that failed. It returns how often the event has come back, and whether that has just become too long.
func (r *Redeliveries) Count(key event.Key, nacked <-chan struct{}) (times int, gotStuck bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.events == nil || len(r.events) >= limits.MaxRedelivered {
		r.events = make(map[event.Key]redelivery)
	}
	e := r.events[key]
	switch {
	// An outer Retry may call twice for one delivery.
	case e.nacked == nacked:
		return e.times, false
	// The count begins again if a dead-letter queue took the last delivery.
	case !wait.IsClosed(e.nacked):
		e = redelivery{times: -1, since: time.Now()}
	}
	wasStuck := e.isStuck
	e.times, e.nacked, e.isStuck = e.times+1, nacked, time.Since(e.since) > limits.NoProgress
	r.events[key] = e
	return e.times, e.isStuck && !wasStuck
}

// Forget notes a delivery that succeeded.
func (r *Redeliveries) Forget(key event.Key) {
	r.mu.Lock()
	defer r.mu.Unlock()
	delete(r.events, key)
}
