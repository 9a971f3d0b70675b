package idempotency

import (
	"sync"
	"time"
)

// redeliveries remembers events that came back to this process after a nack, so that they do not spin, or not silently.
type redeliveries struct {
	mu     sync.Mutex
	events map[Key]redelivery
}

type redelivery struct {
	times int
	since time.Time
	// isStuck reports whether the event has been redelivered for longer than [noProgress].
	isStuck bool
	// nacked belongs to the last delivery.
	nacked <-chan struct{}
}

// count notes a delivery that failed. It returns how often the event has come back, and whether that has just become too long.
func (r *redeliveries) count(key Key, nacked <-chan struct{}) (times int, gotStuck bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if len(r.events) >= maxRedelivered {
		clear(r.events)
	}
	e := r.events[key]
	switch {
	// An outer Retry may call twice for one delivery.
	case e.nacked == nacked:
		return e.times, false
	// The count begins again if a dead-letter queue took the last delivery.
	case !isClosed(e.nacked):
		e = redelivery{times: -1, since: time.Now()}
	}
	wasStuck := e.isStuck
	e.times, e.nacked, e.isStuck = e.times+1, nacked, time.Since(e.since) > noProgress
	r.events[key] = e
	return e.times, e.isStuck && !wasStuck
}

// forget notes a delivery that succeeded.
func (r *redeliveries) forget(key Key) {
	r.mu.Lock()
	defer r.mu.Unlock()
	delete(r.events, key)
}
