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
// gauge resolves the dead-letter alert. Parked events aren't tracked, because they mustn't keep
// that alert firing.
type recentFailures struct {
	mu       sync.Mutex           // guards the fields below
	failedAt map[string]time.Time // keyed by event ID

	// unconfirmed has the IDs of failed events that got as far as a commit. Nearly all of them are
	// final failures, whose callbacks committed a claim, so one counts only after a lookup has
	// failed to find it. Otherwise, a steady trickle of declined orders would never appear to heal.
	unconfirmed []string
}

// add records a failure. canLookUp says whether the store can tell that an event has a claim.
func (f *recentFailures) add(r idempotency.Result, canLookUp bool) {
	f.mu.Lock()
	defer f.mu.Unlock()

	switch {
	case r.Outcome == idempotency.Refused || errors.Is(r.Err, idempotency.ErrTxEnded):
		// A refused or partly committed event needs attention even if it has a claim.
		f.addLocked(unhealableID)
	case r.CommitDuration > 0 && canLookUp && len(f.unconfirmed) < maxFailures:
		f.unconfirmed = append(f.unconfirmed, r.Key.EventID)
	default:
		f.addLocked(r.Key.EventID)
	}
}

func (f *recentFailures) addLocked(eventID string) {
	if len(f.failedAt) >= maxFailures {
		eventID = unhealableID
	}
	f.failedAt[eventID] = time.Now()
}

// confirm looks up the unconfirmed failures, and leaves the rest for later once ctx ends.
func (f *recentFailures) confirm(ctx context.Context, hasClaim func(eventID string) bool) {
	f.mu.Lock()
	eventIDs := slices.Clone(f.unconfirmed)
	f.mu.Unlock()

	for _, eventID := range eventIDs {
		isHealed := hasClaim(eventID)
		if ctx.Err() != nil {
			return
		}

		f.mu.Lock()
		f.unconfirmed = slices.DeleteFunc(f.unconfirmed, func(id string) bool { return id == eventID })
		if !isHealed {
			f.addLocked(eventID)
		}
		f.mu.Unlock()
	}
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
	store, ok := unwrapStore[idempotency.Operator](m.store)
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
		hasClaim := func(eventID string) bool {
			claim, err := store.Lookup(ctx, idempotency.Key{SubscriberID: handler.subscriberID, EventID: eventID})
			return err == nil && claim != nil
		}

		for _, eventID := range series.failures.pruneAndList() {
			if !hasClaim(eventID) {
				// One unhealed failure makes the handler's gauge 0, so there's no need to check the
				// others.
				break
			}
			series.failures.remove(eventID)
		}
		series.failures.confirm(ctx, hasClaim)
	}
}
