package idempotencytest

import (
	"context"
	"slices"
	"time"

	"github.com/watermill-idempotency/idempotency"
)

// maxFailures is the limit for each subscriber.
const maxFailures = 1000

var _ idempotency.FailureLog = (*MemStore)(nil)

// SaveFailure implements [idempotency.FailureLog].
func (s *MemStore) SaveFailure(_ context.Context, e idempotency.FailedEvent) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	e.FailedAt, e.Times = time.Now(), 1
	kept := 1
	// The newest failure comes first.
	failures := []idempotency.FailedEvent{e}
	for _, old := range s.failures {
		if old.Key == e.Key {
			failures[0].Times += old.Times
			continue
		}
		if old.SubscriberID == e.SubscriberID {
			if kept == maxFailures {
				continue
			}
			kept++
		}
		failures = append(failures, old)
	}
	s.failures = failures
	return nil
}

// Failed implements [idempotency.FailureLog].
func (s *MemStore) Failed(_ context.Context, eventID string, limit int) ([]idempotency.FailedEvent, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	var events []idempotency.FailedEvent
	for _, e := range s.failures {
		claim := s.claims[e.Key]
		isOpen := e.Outcome == idempotency.Conflict || claim == nil || claim.tx != nil
		if isOpen && (eventID == "" || e.EventID == eventID) && len(events) < limit {
			events = append(events, e)
		}
	}
	return events, nil
}

// ForgetFailure implements [idempotency.FailureLog].
func (s *MemStore) ForgetFailure(_ context.Context, key idempotency.Key) (existed bool, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.deleteFailures(func(e idempotency.FailedEvent) bool { return e.Key == key }), nil
}

func (s *MemStore) deleteFailures(isOver func(e idempotency.FailedEvent) bool) (existed bool) {
	before := len(s.failures)
	s.failures = slices.DeleteFunc(s.failures, isOver)
	return len(s.failures) < before
}
