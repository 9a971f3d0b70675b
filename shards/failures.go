package shards

import (
	"context"
	"slices"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/failures"
)

// SaveFailure implements [idempotency.FailureLog]. The first shard by name keeps the failures of messages without an event ID.
func (s *Store) SaveFailure(ctx context.Context, e idempotency.FailedEvent) error {
	if e.EventID == "" {
		return s.shards[s.names[0]].SaveFailure(ctx, e)
	}
	shard, err := s.of(e.EventID)
	if err != nil {
		return err
	}
	return shard.SaveFailure(ctx, e)
}

// Failed implements [idempotency.FailureLog].
func (s *Store) Failed(ctx context.Context, eventID string, limit int) ([]idempotency.FailedEvent, error) {
	events, err := gather(s, func(shard Shard) ([]idempotency.FailedEvent, error) { return shard.Failed(ctx, eventID, limit) })
	slices.SortStableFunc(events, func(a, b idempotency.FailedEvent) int { return b.FailedAt.Compare(a.FailedAt) })
	return events[:min(limit, len(events))], err
}

// ForgetFailure implements [idempotency.FailureLog].
func (s *Store) ForgetFailure(ctx context.Context, key idempotency.Key) (existed bool, err error) {
	// Another shard may have been the first when the failure was saved. Each shard counts its own overflow.
	if key.EventID == "" || key.EventID == failures.OverflowID {
		found, err := gather(s, func(shard Shard) ([]bool, error) {
			existed, err := shard.ForgetFailure(ctx, key)
			return []bool{existed}, err
		})
		return slices.Contains(found, true), err
	}
	shard, err := s.of(key.EventID)
	if err != nil {
		return false, err
	}
	return shard.ForgetFailure(ctx, key)
}
