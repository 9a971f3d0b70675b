package advice

import (
	"errors"
	"sync"
	"sync/atomic"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/fault"
	"github.com/watermill-idempotency/idempotency/internal/limits"
)

// checkFailureStreak warns when many different events fail in a row, which is what an outage looks
// like if the handler doesn't wrap its errors in Unavailable. It logs once per streak.
func (l *Listener) checkFailureStreak(handler *handlerState, result event.Result) {
	if result.Outcome == event.Processed {
		handler.failures.reset()
	}
	if result.Outcome != event.Failed || errors.Is(result.Err, fault.ErrPermanent) {
		return
	}

	reachedLimit := handler.failures.add(result.EventID)
	if reachedLimit {
		const line = "idempotency: many events fail in a row; " +
			"have the handler return idempotency.Unavailable(err) if a service it depends on is down, " +
			"or idempotency.Permanent(err) if no retry can help"
		l.logger.Error(line, result.Err, watermill.LogFields{"handler": result.Handler, "subscriber": result.SubscriberID})
	}
}

// checkDuplicateStreak reports the first long streak of duplicates. If a user rebuilds their tables
// from a topic but keeps the claims, every event is silently skipped. An ordinary rewind looks the
// same, so this isn't logged as an error.
func (l *Listener) checkDuplicateStreak(result event.Result) {
	subscriber := l.subscriber(result.SubscriberID)
	if result.Outcome == event.Processed {
		subscriber.duplicates.Store(0)
	}
	if result.Outcome != event.Duplicate {
		return
	}

	duplicates := subscriber.duplicates.Add(1)
	if duplicates != limits.ManyDuplicates {
		return
	}

	wasLogged := subscriber.hasLoggedReplay.Swap(true)
	if !wasLogged {
		const line = "idempotency: skipping many duplicates in a row, which is normal after a rewind; " +
			"if you're rebuilding tables from scratch, the handler's claims have to be deleted too " +
			"(see docs/guides/rebuild.md#rebuild-in-place)"
		l.logger.Info(line, watermill.LogFields{"subscriber": result.SubscriberID, "duplicates": limits.ManyDuplicates})
	}
}

// failureStreak is the set of events that have failed since a handler's last success. Using a set
// keeps redeliveries from being counted again.
//
// The streak is approximate under concurrency, because the set and its size aren't updated
// together. A failure that races with a reset may be missed or counted twice, which only affects
// the warning.
type failureStreak struct {
	eventIDs sync.Map
	size     atomic.Int32
}

// add records a failed event, and reports whether it's the one that brings the streak to
// [limits.ManyFailures]. The set stops growing there.
func (s *failureStreak) add(eventID string) (reachedLimit bool) {
	if s.size.Load() >= limits.ManyFailures {
		return false
	}

	_, isRedelivery := s.eventIDs.LoadOrStore(eventID, nil)
	if isRedelivery {
		return false
	}
	return s.size.Add(1) == limits.ManyFailures
}

func (s *failureStreak) reset() {
	if s.size.Load() > 0 {
		s.eventIDs.Clear()
		s.size.Store(0)
	}
}
