package idempotency

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// purge deletes old claims of a subscriber. After an outage of the service or the broker, events are redelivered whose acks were
// lost. Silence may be such an outage, so a claim stays until the broker has delivered well after it.
func (m *Middleware) purge(ctx context.Context, subscriberID string, deliveredAt time.Time) error {
	olderThan := *m.retention
	if !m.hasRunBetween(ctx, subscriberID) {
		if deliveredAt.IsZero() {
			return nil
		}
		olderThan = max(olderThan, time.Since(deliveredAt)+olderThan/3)
	}
	_, err := m.operator.Purge(ctx, subscriberID, olderThan)
	return err
}

// purgeSchedule knows when a subscriber's next purge is due, and when its broker has worked.
type purgeSchedule struct {
	mu  sync.Mutex
	due time.Time
	// A recent delivery becomes the settled one when the broker has had [firstPurge] for its redeliveries.
	recent, settled time.Time
}

// advance returns the time of the settled delivery, if there is one. It reports whether the caller must purge.
func (s *purgeSchedule) advance(isDelivery bool) (deliveredAt time.Time, isDue bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	// Round drops the monotonic clock, which stands still on a suspended host while claims grow older.
	now := time.Now().Round(0)
	if !s.recent.IsZero() && now.Sub(s.recent) >= firstPurge {
		s.settled, s.recent = s.recent, time.Time{}
	}
	if isDelivery && s.recent.IsZero() {
		s.recent = now
	}
	switch {
	case now.Before(s.due):
		return s.settled, false
	case s.due.IsZero():
		s.due = now.Add(firstPurge)
	default:
		s.due = now.Add(purgeInterval)
	}
	return s.settled, true
}

// hasRunBetween reports whether any instance processed events of the subscriber in the middle third of the retention. If so, older
// events were already redelivered, and even a process that lives for minutes may purge.
func (m *Middleware) hasRunBetween(ctx context.Context, subscriberID string) bool {
	// Retries of parked events leave claims while the broker is down.
	if store, ok := capability[parked.Store](m.store); ok {
		if _, err := store.ParkingTable().Stats(ctx); !errors.Is(err, errors.ErrUnsupported) {
			return false
		}
	}
	var events []int64
	err := guard(func() (err error) {
		events, err = m.operator.Activity(ctx, subscriberID, *m.retention, 3)
		return err
	})
	return err == nil && len(events) == 3 && events[1] > 0
}
