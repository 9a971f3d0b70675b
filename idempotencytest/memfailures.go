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

	s.deleteFailuresLocked(s.isResolvedLocked)
	s.upsertFailureLocked(e)
	s.trimFailuresLocked(e.SubscriberID)
	return nil
}

// Failed implements [idempotency.FailureLog].
func (s *MemStore) Failed(_ context.Context, eventID string, limit int) ([]idempotency.FailedEvent, error) {
	s.mu.Lock()
	defer s.mu.Unlock()

	s.deleteFailuresLocked(s.isResolvedLocked)

	var events []idempotency.FailedEvent
	for _, e := range s.failures {
		if len(events) >= limit {
			break
		}
		if eventID == "" || e.EventID == eventID {
			events = append(events, e)
		}
	}
	return events, nil
}

// ForgetFailure implements [idempotency.FailureLog].
func (s *MemStore) ForgetFailure(_ context.Context, key idempotency.Key) (existed bool, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()

	existed = s.deleteFailuresLocked(func(e idempotency.FailedEvent) bool { return e.Key == key })
	return existed, nil
}

// deleteFailuresLocked deletes the matching failures, and reports whether there were any.
func (s *MemStore) deleteFailuresLocked(matches func(e idempotency.FailedEvent) bool) bool {
	before := len(s.failures)
	s.failures = slices.DeleteFunc(s.failures, matches)
	return len(s.failures) < before
}

// isResolvedLocked reports whether a failed event has since been processed. A claim never resolves
// a conflict, because it belongs to the other event with the same ID.
func (s *MemStore) isResolvedLocked(e idempotency.FailedEvent) bool {
	claim, ok := s.claims[e.Key]
	return e.Outcome != idempotency.Conflict && ok && claim.isCommitted()
}

// upsertFailureLocked puts the failure at the front of the list. It replaces any earlier entry for
// the same event, and carries over that entry's count.
func (s *MemStore) upsertFailureLocked(e idempotency.FailedEvent) {
	e.FailedAt = time.Now()
	e.Times = 1

	i := slices.IndexFunc(s.failures, func(old idempotency.FailedEvent) bool { return old.Key == e.Key })
	if i >= 0 {
		e.Times += s.failures[i].Times
		s.failures = slices.Delete(s.failures, i, i+1)
	}

	s.failures = slices.Insert(s.failures, 0, e)
}

// trimFailuresLocked drops a subscriber's oldest failures until at most [failurelog.MaxEntries]
// entries are left. As in the SQL stores, one of those entries counts the dropped failures.
func (s *MemStore) trimFailuresLocked(subscriberID string) {
	for {
		var count, oldest int
		for i, e := range s.failures {
			if e.SubscriberID != subscriberID {
				continue
			}

			count++
			if e.EventID != failurelog.OverflowID {
				oldest = i
			}
		}
		if count <= failurelog.MaxEntries {
			return
		}

		s.failures = slices.Delete(s.failures, oldest, oldest+1)
		s.upsertFailureLocked(failurelog.Overflow(subscriberID))
	}
}
