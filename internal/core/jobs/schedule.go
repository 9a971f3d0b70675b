package jobs

import (
	"sync"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/limits"
)

// purgeSchedule tracks when a subscriber's next purge is due, and when its broker was last known to
// be working.
//
// A delivery doesn't count right away, because it may be the first after an outage, with
// redeliveries still to come. It's confirmed once the broker has had [limits.FirstPurgeDelay] to
// send those.
type purgeSchedule struct {
	// mu guards all the fields below.
	mu sync.Mutex

	nextPurgeAt time.Time

	// One delivery at a time waits to be confirmed, and any others in the meantime are ignored.
	hasPendingDelivery bool
	pendingDeliveryAt  time.Time

	// confirmedDeliveryAt is zero until the first delivery is confirmed.
	confirmedDeliveryAt time.Time
}

// purgeRun describes a purge that has become due.
type purgeRun struct {
	// hasDelivery reports whether any delivery has been confirmed, and deliveredAt is the time of
	// the last one.
	hasDelivery bool
	deliveredAt time.Time

	// nextPurgeAt is when the following purge takes over.
	nextPurgeAt time.Time
}

// advance brings the schedule up to date and reports whether the caller must start a purge. The
// first purge is due immediately, the second after [limits.FirstPurgeDelay], and the rest every
// [limits.PurgeInterval].
func (s *purgeSchedule) advance(trigger purgeTrigger) (run purgeRun, isDue bool) {
	s.mu.Lock()
	defer s.mu.Unlock()

	// Round(0) strips the monotonic clock reading. That clock stops while the host is suspended,
	// but claims keep aging.
	now := time.Now().Round(0)

	s.updateDeliveriesLocked(trigger, now)
	if now.Before(s.nextPurgeAt) {
		return purgeRun{}, false
	}

	s.scheduleNextLocked(now)
	return purgeRun{
		hasDelivery: !s.confirmedDeliveryAt.IsZero(),
		deliveredAt: s.confirmedDeliveryAt,
		nextPurgeAt: s.nextPurgeAt,
	}, true
}

// updateDeliveriesLocked confirms the pending delivery once it's old enough, which makes room for
// the next one.
func (s *purgeSchedule) updateDeliveriesLocked(trigger purgeTrigger, now time.Time) {
	if s.hasPendingDelivery && now.Sub(s.pendingDeliveryAt) >= limits.FirstPurgeDelay {
		s.confirmedDeliveryAt = s.pendingDeliveryAt
		s.hasPendingDelivery = false
	}

	if trigger == triggerDelivery && !s.hasPendingDelivery {
		s.pendingDeliveryAt = now
		s.hasPendingDelivery = true
	}
}

func (s *purgeSchedule) scheduleNextLocked(now time.Time) {
	isFirstPurge := s.nextPurgeAt.IsZero()
	if isFirstPurge {
		// The first purge has no confirmed delivery to go by, so try again as soon as there can be
		// one.
		s.nextPurgeAt = now.Add(limits.FirstPurgeDelay)
	} else {
		s.nextPurgeAt = now.Add(limits.PurgeInterval)
	}
}

// purgeTrigger is the reason for checking whether a purge is due. Only a delivery shows that the
// broker is working, since parked events are retried from the database.
type purgeTrigger int

const (
	triggerTimer purgeTrigger = iota
	triggerDelivery
	triggerParkedRetry
)
