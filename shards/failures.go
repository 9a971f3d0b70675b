package shards

import (
	"context"
	"errors"
	"slices"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables/failurelog"
)

// SaveFailure implements [idempotency.FailureLog]. If the message has no event ID, the failure is stored on the first
// available shard.
func (s *Store) SaveFailure(ctx context.Context, e idempotency.FailedEvent) error {
	if e.EventID == "" {
		return s.saveAnywhere(ctx, e)
	}
	shard, err := s.of(ctx, e.EventID)
	if err != nil {
		return err
	}
	return shard.SaveFailure(ctx, e)
}

func (s *Store) saveAnywhere(ctx context.Context, e idempotency.FailedEvent) (errs error) {
	for _, name := range s.names {
		m := s.members[name]
		_, err := askBriefly(ctx, m, func(ctx context.Context, shard Shard) ([]struct{}, error) { return nil, shard.SaveFailure(ctx, e) })
		if err == nil {
			return nil
		}
		errs = errors.Join(errs, m.named(err))
	}
	return errs
}

// Failed implements [idempotency.FailureLog].
func (s *Store) Failed(ctx context.Context, eventID string, limit int) ([]idempotency.FailedEvent, error) {
	// The ack of an event may wait for this answer, so other shards must not delay it.
	if eventID != "" && eventID != failurelog.OverflowID {
		shard, err := s.ifKnown(ctx, eventID)
		if shard == nil {
			return nil, err
		}
		return shard.Failed(ctx, eventID, limit)
	}
	events, err := gather(ctx, s, func(ctx context.Context, shard Shard) ([]idempotency.FailedEvent, error) {
		return shard.Failed(ctx, eventID, limit)
	})
	slices.SortStableFunc(events, func(a, b idempotency.FailedEvent) int { return b.FailedAt.Compare(a.FailedAt) })
	return events[:min(limit, len(events))], err
}

// ForgetFailure implements [idempotency.FailureLog].
func (s *Store) ForgetFailure(ctx context.Context, key idempotency.Key) (existed bool, err error) {
	// Another shard may have been the first when the failure was saved. Each shard counts its own overflow.
	if key.EventID == "" || key.EventID == failurelog.OverflowID {
		found, err := gather(ctx, s, func(ctx context.Context, shard Shard) ([]bool, error) {
			existed, err := shard.ForgetFailure(ctx, key)
			return []bool{existed}, err
		})
		return slices.Contains(found, true), err
	}
	shard, err := s.of(ctx, key.EventID)
	if err != nil {
		return false, err
	}
	return shard.ForgetFailure(ctx, key)
}
