package inbound

import (
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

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
	// acked and nacked belong to the last delivery.
	acked, nacked <-chan struct{}
	// spent counts the calls of [Redeliveries.SpendRetry].
	spent int
}

// spentRetries is 0 after a dead letter, because a person may send that again.
func (e redelivery) spentRetries() int {
	if wait.IsClosed(e.acked) {
		return 0
	}
	return e.spent
}

// Count notes a delivery that failed. It returns how often the event has come back, and whether that has just become too long.
func (r *Redeliveries) Count(key event.Key, msg *message.Message) (times int, gotStuck bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.events == nil || len(r.events) >= limits.MaxRedelivered {
		r.events = make(map[event.Key]redelivery)
	}
	e := r.events[key]
	switch {
	// An outer Retry may call twice for one delivery.
	case e.nacked == msg.Nacked():
		return e.times, false
	// The count begins again if a dead-letter queue took the last delivery.
	case !wait.IsClosed(e.nacked):
		e = redelivery{times: -1, since: time.Now(), spent: e.spentRetries()}
	}
	wasStuck := e.isStuck
	e.times, e.isStuck = e.times+1, time.Since(e.since) > limits.NoProgress
	e.acked, e.nacked = msg.Acked(), msg.Nacked()
	r.events[key] = e
	return e.times, e.isStuck && !wasStuck
}

// SpendRetry notes that the broker has taken back a message during its retries, after [Redeliveries.Count]. If each redelivery got all
// retries, an event whose retries outlast the broker's ack deadline would never reach a dead-letter queue.
func (r *Redeliveries) SpendRetry(key event.Key) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if e, ok := r.events[key]; ok {
		e.spent++
		r.events[key] = e
	}
}

// SpentRetries returns how many retries the earlier deliveries of an event have used up.
func (r *Redeliveries) SpentRetries(key event.Key) int {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.events[key].spentRetries()
}

// Forget notes a delivery that succeeded.
func (r *Redeliveries) Forget(key event.Key) {
	r.mu.Lock()
	defer r.mu.Unlock()
	delete(r.events, key)
}
