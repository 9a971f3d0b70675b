package metrics

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
)

const (
	// failureWindow is how long a failure is remembered. It matches the window of the
	// IdempotencyDeadLetter alert.
	failureWindow = 15 * time.Minute

	// maxFailures limits the memory and the database lookups that one handler's failures need.
	maxFailures = 1000

	// unhealableID replaces the event ID of a failure that must stay for the whole window. No event
	// has this ID, so a lookup never finds a claim for it.
	unhealableID = ""
)

// recentFailures tracks the events that a handler recently gave up on, which may have become dead
// letters.
//
// An outer Retry middleware or a redelivery can still process such an event, and the failure has
// then "healed". Once all of a handler's failures have healed, the idempotency_failures_healed
// gauge resolves the dead-letter alert. Parked events and final failures aren't tracked, because
// they mustn't keep that alert firing.
type recentFailures struct {
	mu       sync.Mutex           // guards failedAt
	failedAt map[string]time.Time // keyed by event ID
}

func (f *recentFailures) add(r idempotency.Result) {
	f.mu.Lock()
	defer f.mu.Unlock()

	// A refused or partly committed event needs attention even if it has a claim.
	cannotHeal := r.Outcome == idempotency.Refused || errors.Is(r.Err, idempotency.ErrTxEnded)

	eventID := r.Key.EventID
	if cannotHeal || len(f.failedAt) >= maxFailures {
		eventID = unhealableID
	}
	f.failedAt[eventID] = time.Now()
}

func (f *recentFailures) remove(eventID string) {
	f.mu.Lock()
	defer f.mu.Unlock()

	delete(f.failedAt, eventID)
}

// pruneAndList forgets the failures that are older than [failureWindow], and returns the event IDs
// of the rest.
func (f *recentFailures) pruneAndList() []string {
	f.mu.Lock()
	defer f.mu.Unlock()

	maps.DeleteFunc(f.failedAt, func(_ string, failedAt time.Time) bool {
		return time.Since(failedAt) > failureWindow
	})
	return slices.Collect(maps.Keys(f.failedAt))
}

// collectFailures reports for each handler whether all its recent failures have healed.
func (m *Metrics) collectFailures(ch chan<- prometheus.Metric) {
	for handler, series := range m.allSeries {
		unhealed := series.failures.pruneAndList()
		ch <- boolGauge(failuresHealedDesc, len(unhealed) == 0, handler.subscriberID, handler.topic)
	}
}

// removeHealedFailures forgets the failed events that now have a claim. It has to ask the store,
// because the redelivery may have gone to another instance. A failure stays if its lookup fails.
func (m *Metrics) removeHealedFailures(ctx context.Context) {
	store, ok := stores.Find[idempotency.Operator](m.store)
	if !ok {
		return
	}

	// Use only half the remaining time, or a large number of lookups would make the database appear
	// to be down. The next scrape continues with the rest.
	if deadline, ok := ctx.Deadline(); ok {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, time.Until(deadline)/2)
		defer cancel()
	}

	for handler, series := range m.allSeries {
		for _, eventID := range series.failures.pruneAndList() {
			claim, err := store.Lookup(ctx, idempotency.Key{SubscriberID: handler.subscriberID, EventID: eventID})
			if err != nil || claim == nil {
				// One unhealed failure makes the handler's gauge 0, so there's no need to check the
				// others.
				break
			}
			series.failures.remove(eventID)
		}
	}
}
