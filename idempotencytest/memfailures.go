package idempotencytest

import (
	"context"
	"slices"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables/failurelog"
)

var _ idempotency.FailureLog = (*MemStore)(nil)

// SaveFailure implements [idempotency.FailureLog].
func (s *MemStore) SaveFailure(_ context.Context, e idempotency.FailedEvent) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.deleteFailures(s.isSettled)
	s.upsertFailure(e)
	for {
		count, oldest := 0, 0
		for i, f := range s.failures {
			if f.SubscriberID != e.SubscriberID {
				continue
			}
			if count++; f.EventID != failurelog.OverflowID {
				oldest = i
			}
		}
		if count <= failurelog.Max {
			return nil
		}
		s.failures = slices.Delete(s.failures, oldest, oldest+1)
		s.upsertFailure(failurelog.Overflow(e.SubscriberID))
	}
}

// Failed implements [idempotency.FailureLog].
func (s *MemStore) Failed(_ context.Context, eventID string, limit int) ([]idempotency.FailedEvent, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.deleteFailures(s.isSettled)
	var events []idempotency.FailedEvent
	for _, e := range s.failures {
		if (eventID == "" || e.EventID == eventID) && len(events) < limit {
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

// upsertFailure puts the newest failure first.
func (s *MemStore) upsertFailure(e idempotency.FailedEvent) {
	e.FailedAt, e.Times = time.Now(), 1
	if i := slices.IndexFunc(s.failures, func(old idempotency.FailedEvent) bool { return old.Key == e.Key }); i >= 0 {
		e.Times += s.failures[i].Times
		s.failures = slices.Delete(s.failures, i, i+1)
	}
	s.failures = slices.Insert(s.failures, 0, e)
}

// isSettled reports whether the event was processed after all.
func (s *MemStore) isSettled(e idempotency.FailedEvent) bool {
	claim := s.claims[e.Key]
	return e.Outcome != idempotency.Conflict && claim != nil && claim.tx == nil
}
