package idempotencytest

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency"
)

var _ idempotency.Operator = (*MemStore)(nil)

// allSubscribers turns off the filter of [MemStore.committedClaimsLocked].
const allSubscribers = ""

// Lookup implements [idempotency.Operator].
func (s *MemStore) Lookup(_ context.Context, key idempotency.Key) (*idempotency.Record, error) {
	s.mu.Lock()
	defer s.mu.Unlock()

	claim, ok := s.claims[key]
	if !ok || !claim.isCommitted() {
		return nil, nil
	}
	return claim.copyRecord(), nil
}

// Find implements [idempotency.Operator].
func (s *MemStore) Find(_ context.Context, eventID string) ([]*idempotency.Record, error) {
	s.mu.Lock()
	defer s.mu.Unlock()

	var records []*idempotency.Record
	for key, claim := range s.claims {
		if claim.isCommitted() && key.EventID == eventID {
			records = append(records, claim.copyRecord())
		}
	}

	slices.SortFunc(records, func(a, b *idempotency.Record) int {
		return strings.Compare(a.SubscriberID, b.SubscriberID)
	})
	return records, nil
}

// Forget implements [idempotency.Operator].
func (s *MemStore) Forget(_ context.Context, key idempotency.Key) (existed bool, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()

	s.deleteFailuresLocked(func(e idempotency.FailedEvent) bool { return e.Key == key })

	claim, ok := s.claims[key]
	if !ok || !claim.isCommitted() {
		return false, nil
	}

	delete(s.claims, key)
	return true, nil
}

// Unpublished implements [idempotency.Operator].
func (s *MemStore) Unpublished(
	_ context.Context, subscriberID string, olderThan time.Duration, limit int,
) ([]idempotency.UnpublishedEvent, error) {
	s.mu.Lock()
	defer s.mu.Unlock()

	var events []idempotency.UnpublishedEvent
	for _, claim := range s.committedClaimsLocked(subscriberID) {
		if len(events) >= limit {
			break
		}

		record := claim.record
		if len(record.Produced) > 0 && time.Since(record.ClaimedAt) >= olderThan {
			events = append(events, idempotency.UnpublishedEvent{
				Key:       record.Key,
				Topic:     record.Topic,
				ClaimedAt: record.ClaimedAt,
				Messages:  len(record.Produced),
			})
		}
	}
	return events, nil
}

// Stats implements [idempotency.Operator].
func (s *MemStore) Stats(context.Context) ([]idempotency.SubscriberStats, error) {
	s.mu.Lock()
	defer s.mu.Unlock()

	bySubscriber := make(map[string]idempotency.SubscriberStats)
	for _, claim := range s.committedClaimsLocked(allSubscribers) {
		record := claim.record

		stats, ok := bySubscriber[record.SubscriberID]
		if !ok {
			stats = idempotency.SubscriberStats{SubscriberID: record.SubscriberID, Oldest: record.ClaimedAt}
		}
		stats.Claims++
		stats.Newest = record.ClaimedAt

		if len(record.Produced) > 0 {
			if stats.Unpublished == 0 {
				stats.OldestUnpublished = record.ClaimedAt
			}
			stats.Unpublished++
		}

		bySubscriber[record.SubscriberID] = stats
	}

	sorted := slices.SortedFunc(maps.Values(bySubscriber), func(a, b idempotency.SubscriberStats) int {
		return strings.Compare(a.SubscriberID, b.SubscriberID)
	})
	return sorted, nil
}

// Activity implements [idempotency.Operator].
func (s *MemStore) Activity(_ context.Context, subscriberID string, period time.Duration, n int) ([]int64, error) {
	if n <= 0 {
		return []int64{}, nil
	}

	s.mu.Lock()
	defer s.mu.Unlock()

	// The period is divided into n intervals, with the most recent last.
	counts := make([]int64, n)
	for _, claim := range s.committedClaimsLocked(subscriberID) {
		if age := time.Since(claim.record.ClaimedAt); age < period {
			intervalsAgo := int(age * time.Duration(n) / period)
			counts[n-1-intervalsAgo]++
		}
	}
	return counts, nil
}

// Purge implements [idempotency.Operator].
func (s *MemStore) Purge(_ context.Context, subscriberID string, olderThan time.Duration) (deleted int64, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()

	s.deleteFailuresLocked(func(e idempotency.FailedEvent) bool {
		return e.SubscriberID == subscriberID && time.Since(e.FailedAt) >= olderThan
	})

	// The subscriber is compared below so that an empty ID doesn't purge everything.
	for _, claim := range s.committedClaimsLocked(allSubscribers) {
		record := claim.record
		isExpired := time.Since(record.ClaimedAt) >= olderThan
		if record.SubscriberID == subscriberID && isExpired && len(record.Produced) == 0 {
			delete(s.claims, record.Key)
			deleted++
		}
	}
	return deleted, nil
}

// committedClaimsLocked returns a subscriber's committed claims, oldest first.
func (s *MemStore) committedClaimsLocked(subscriberID string) []*memClaim {
	var claims []*memClaim
	for key, claim := range s.claims {
		isSelected := subscriberID == allSubscribers || key.SubscriberID == subscriberID
		if isSelected && claim.isCommitted() {
			claims = append(claims, claim)
		}
	}

	slices.SortFunc(claims, func(a, b *memClaim) int {
		return cmp.Or(
			a.record.ClaimedAt.Compare(b.record.ClaimedAt),
			strings.Compare(a.record.EventID, b.record.EventID),
		)
	})
	return claims
}
