package shards

import (
	"context"
	"errors"
	"slices"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables/failurelog"
)

// SaveFailure implements [idempotency.FailureLog]. If the message has no event ID, the failure is
// stored on the first available shard.
func (s *Store) SaveFailure(ctx context.Context, e idempotency.FailedEvent) error {
	if e.EventID == "" {
		return s.saveAnywhere(ctx, e)
	}

	shard, err := s.shardFor(ctx, e.EventID)
	if err != nil {
		return err
	}
	return shard.SaveFailure(ctx, e)
}

// Failed implements [idempotency.FailureLog].
func (s *Store) Failed(ctx context.Context, eventID string, limit int) ([]idempotency.FailedEvent, error) {
	// An event's ack may be waiting for this lookup, so don't let unrelated shards delay it.
	if isRoutable(eventID) {
		if !s.hasShardFor(eventID) {
			return nil, nil
		}

		shard, err := s.shardFor(ctx, eventID)
		if err != nil {
			return nil, err
		}
		return shard.Failed(ctx, eventID, limit)
	}

	limit = max(limit, 0)
	events, err := gatherLists(ctx, s, func(ctx context.Context, shard Shard) ([]idempotency.FailedEvent, error) {
		return shard.Failed(ctx, eventID, limit)
	})

	newestFirst := func(a, b idempotency.FailedEvent) int { return b.FailedAt.Compare(a.FailedAt) }
	slices.SortStableFunc(events, newestFirst)
	return events[:min(limit, len(events))], err
}

// ForgetFailure implements [idempotency.FailureLog].
func (s *Store) ForgetFailure(ctx context.Context, key idempotency.Key) (existed bool, err error) {
	if isRoutable(key.EventID) {
		shard, err := s.shardFor(ctx, key.EventID)
		if err != nil {
			return false, err
		}
		return shard.ForgetFailure(ctx, key)
	}

	found, err := gather(ctx, s, func(ctx context.Context, shard Shard) (bool, error) {
		return shard.ForgetFailure(ctx, key)
	})
	return slices.Contains(found, true), err
}

// saveAnywhere tries the shards in order until one of them has saved the failure.
func (s *Store) saveAnywhere(ctx context.Context, e idempotency.FailedEvent) error {
	save := func(ctx context.Context, shard Shard) (noResult, error) {
		return noResult{}, shard.SaveFailure(ctx, e)
	}

	var errs error
	for _, name := range s.names {
		m := s.members[name]
		_, err := runWithTimeout(ctx, m, save)
		if err == nil {
			return nil
		}
		errs = errors.Join(errs, m.wrapError(err))
	}
	return errs
}

// isRoutable reports whether a failure's event ID determines its shard. A failure without an ID is
// on whichever shard was available at the time, and every shard has its own overflow entry, which
// stands in for the failures that no longer fit in its log.
func isRoutable(eventID string) bool {
	return eventID != "" && eventID != failurelog.OverflowID
}
