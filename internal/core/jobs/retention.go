// Package jobs has the background jobs of the middleware. They listen to the results of attempts, so no delivery knows them.
package jobs

import (
	"context"
	"iter"
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/core/fault"
	"github.com/watermill-idempotency/idempotency/internal/core/limits"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
)

// Purger is what [Retention] needs of a store.
type Purger interface {
	Activity(ctx context.Context, subscriberID string, period time.Duration, n int) ([]int64, error)
	Purge(ctx context.Context, subscriberID string, olderThan time.Duration) (deleted int64, err error)
}

// Retention deletes old claims.
type Retention struct {
	Store  Purger
	Period time.Duration
	// MayPark reports whether the subscriber may have had parked events.
	MayPark func(ctx context.Context, subscriberID string) bool
	Logger  watermill.LoggerAdapter

	// purges maps subscriber IDs to *purgeSchedule.
	purges sync.Map
}

// Listen purges after an event, because a middleware without a router has no clock, and some processes end before the first tick.
func (r *Retention) Listen(_ context.Context, result event.Result) {
	if result.Outcome == event.Processed || result.Outcome == event.Duplicate {
		// The retry of a parked event does not show that the broker works.
		r.purgeIfDue(result.SubscriberID, !result.IsParkedRetry) //nolint:contextcheck // The purge outlasts the message.
	}
}

// Run purges by the clock until ctx ends.
func (r *Retention) Run(ctx context.Context, subscriberIDs iter.Seq[string]) {
	wait.Every(ctx, limits.FirstPurge, func() { //nolint:contextcheck // A purge outlasts the router.
		for id := range subscriberIDs {
			r.purgeIfDue(id, false)
		}
	})
}

// Flush waits for nothing, because the next purge deletes what this one has left.
func (*Retention) Flush() error { return nil }

// purgeIfDue starts a purge if its schedule says so. The purge goes on while the router closes, for processes with a short life.
func (r *Retention) purgeIfDue(subscriberID string, isDelivery bool) {
	schedule, _ := r.purges.LoadOrStore(subscriberID, &purgeSchedule{})
	deliveredAt, next, isDue := schedule.(*purgeSchedule).advance(isDelivery) //nolint:forcetypeassert // Nothing else is stored.
	if isDue {
		go r.purgeUntil(next, subscriberID, deliveredAt)
	}
}

// purgeUntil goes on for as long as it deletes claims, or until the next purge takes over. The time limit only ends one that hangs.
func (r *Retention) purgeUntil(next time.Time, subscriberID string, deliveredAt time.Time) {
	fields := watermill.LogFields{"subscriber": subscriberID}
	for time.Now().Before(next) {
		var deleted int64
		// A driver can notice the deadline before the context does, so only the clock shows whether it has passed.
		deadline := time.Now().Add(limits.BackgroundTimeout)
		ctx, cancel := context.WithDeadline(context.Background(), deadline)
		err := fault.Guard(func() (err error) {
			deleted, err = r.purge(ctx, subscriberID, deliveredAt)
			return err
		})
		cancel()
		if err == nil {
			return
		}
		if deleted == 0 || time.Now().Before(deadline) {
			r.Logger.Error("idempotency: purge failed; the next one follows in an hour", err, fields)
			return
		}
		r.Logger.Info("idempotency: purge is still deleting old claims", fields.Add(watermill.LogFields{"deleted": deleted, "err": err.Error()}))
	}
	r.purgeIfDue(subscriberID, false)
}

// purge deletes old claims of a subscriber. After an outage of the service or the broker, events are redelivered whose acks were
// lost. Silence may be such an outage, so a claim stays until the broker has delivered well after it.
func (r *Retention) purge(ctx context.Context, subscriberID string, deliveredAt time.Time) (deleted int64, err error) {
	olderThan := r.Period
	if !r.hasRunBetween(ctx, subscriberID) {
		if deliveredAt.IsZero() {
			return 0, nil
		}
		olderThan = max(olderThan, time.Since(deliveredAt)+olderThan/3)
	}
	return r.Store.Purge(ctx, subscriberID, olderThan)
}

// purgeSchedule knows when a subscriber's next purge is due, and when its broker has worked.
type purgeSchedule struct {
	mu  sync.Mutex
	due time.Time
	// A recent delivery becomes the settled one when the broker has had [limits.FirstPurge] for its redeliveries.
	recent, settled time.Time
}

// advance returns the time of the settled delivery, if there is one, and that of the next purge. It reports whether the caller must purge.
func (s *purgeSchedule) advance(isDelivery bool) (deliveredAt, next time.Time, isDue bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	// Round drops the monotonic clock, which stands still on a suspended host while claims grow older.
	now := time.Now().Round(0)
	if !s.recent.IsZero() && now.Sub(s.recent) >= limits.FirstPurge {
		s.settled, s.recent = s.recent, time.Time{}
	}
	if isDelivery && s.recent.IsZero() {
		s.recent = now
	}
	switch {
	case now.Before(s.due):
		return s.settled, s.due, false
	case s.due.IsZero():
		s.due = now.Add(limits.FirstPurge)
	default:
		s.due = now.Add(limits.PurgeInterval)
	}
	return s.settled, s.due, true
}

// hasRunBetween reports whether any instance processed events of the subscriber in the middle third of the retention. If so, older
// events were already redelivered, and even a process that lives for minutes may purge.
func (r *Retention) hasRunBetween(ctx context.Context, subscriberID string) bool {
	// Retries of parked events leave claims while the broker is down.
	if r.MayPark(ctx, subscriberID) {
		return false
	}
	var events []int64
	err := fault.Guard(func() (err error) {
		events, err = r.Store.Activity(ctx, subscriberID, r.Period, 3)
		return err
	})
	return err == nil && len(events) == 3 && events[1] > 0
}
