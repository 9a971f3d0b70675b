package metrics

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/watermill-idempotency/idempotency"
)

const (
	// failureWindow is that of the alert IdempotencyDeadLetter.
	failureWindow = 15 * time.Minute
	// maxFailures bounds memory and lookups for each origin.
	maxFailures = 1000
	// beyondHealing stands for all events whose failure no claim can end. No event has this ID.
	beyondHealing = ""
	// maxWrappers ends the search in a store whose Unwrap method returns its own receiver.
	maxWrappers = 100
)

// failuresHealed ends the alert of dead letters. A parked event must not keep that alert firing, so it does not count.
var failuresHealed = gauge("failures_healed", "1 if all possible dead letters of this process from the last 15 minutes have been processed since, else 0. "+
	"Parked events do not count; see idempotency_parked_events.", "subscriber", "topic")

// failures has the events of one origin that were given up lately. An outer Retry or a redelivery may still process them.
type failures struct {
	mu       sync.Mutex
	failedAt map[string]time.Time
}

func (f *failures) add(r idempotency.Result) {
	f.mu.Lock()
	defer f.mu.Unlock()
	id := r.Key.EventID
	// Refused and half-committed events may have a claim and still need a person.
	if r.Outcome == idempotency.Refused || errors.Is(r.Err, idempotency.ErrTxEnded) || len(f.failedAt) >= maxFailures {
		id = beyondHealing
	}
	f.failedAt[id] = time.Now()
}

func (f *failures) remove(eventID string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	delete(f.failedAt, eventID)
}

// recent returns the IDs of the events, and forgets those that failed before the window.
func (f *failures) recent() []string {
	f.mu.Lock()
	defer f.mu.Unlock()
	maps.DeleteFunc(f.failedAt, func(_ string, at time.Time) bool { return time.Since(at) > failureWindow })
	return slices.Collect(maps.Keys(f.failedAt))
}

// removeHealed asks the store for claims, because any instance may get a redelivery. A failure stays if the store cannot answer.
func (m *Metrics) removeHealed(ctx context.Context) {
	store := find[idempotency.Operator](m.store)
	if store == nil {
		return
	}
	// Many lookups must not make the database look down. The next scrape continues them.
	deadline, _ := ctx.Deadline()
	ctx, cancel := context.WithTimeout(ctx, time.Until(deadline)/2)
	defer cancel()
	for o, s := range m.allSeries {
		for _, id := range s.failures.recent() {
			record, err := store.Lookup(ctx, idempotency.Key{SubscriberID: o.subscriber, EventID: id})
			// One open failure decides the metric.
			if err != nil || record == nil {
				break
			}
			s.failures.remove(id)
		}
	}
}

// find returns nil unless the store or one that it wraps implements the interface T.
func find[T any](store any) (none T) {
	for range maxWrappers {
		switch s := store.(type) {
		case T:
			return s
		case interface{ Unwrap() idempotency.Store }:
			store = s.Unwrap()
		case interface{ Unwrap() idempotency.Operator }:
			store = s.Unwrap()
		}
	}
	return none
}
