package shards

import (
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/watermill-idempotency/idempotency"
)

// Lookup implements [idempotency.Operator].
func (s *Store) Lookup(ctx context.Context, key idempotency.Key) (*idempotency.Record, error) {
	shard, ok := s.shards[s.nameOf(key.EventID)]
	if !ok {
		return nil, nil
	}
	return shard.Lookup(ctx, key)
}

// Find implements [idempotency.Operator].
func (s *Store) Find(ctx context.Context, eventID string) ([]*idempotency.Record, error) {
	shard, ok := s.shards[s.nameOf(eventID)]
	if !ok {
		return nil, nil
	}
	return shard.Find(ctx, eventID)
}

// Forget implements [idempotency.Operator].
func (s *Store) Forget(ctx context.Context, key idempotency.Key) (existed bool, err error) {
	shard, err := s.of(key.EventID)
	if err != nil {
		return false, err
	}
	return shard.Forget(ctx, key)
}

// Unpublished implements [idempotency.Operator].
func (s *Store) Unpublished(ctx context.Context, subscriberID string, olderThan time.Duration, limit int) ([]idempotency.UnpublishedEvent, error) {
	events, err := gather(s, func(shard Shard) ([]idempotency.UnpublishedEvent, error) {
		return shard.Unpublished(ctx, subscriberID, olderThan, limit)
	})
	return oldest(events, func(e idempotency.UnpublishedEvent) time.Time { return e.ClaimedAt }, limit), err
}

// Stats implements [idempotency.Operator].
func (s *Store) Stats(ctx context.Context) (stats []idempotency.SubscriberStats, err error) {
	all, err := gather(s, func(shard Shard) ([]idempotency.SubscriberStats, error) { return shard.Stats(ctx) })
	slices.SortStableFunc(all, func(a, b idempotency.SubscriberStats) int { return cmp.Compare(a.SubscriberID, b.SubscriberID) })
	for _, next := range all {
		if len(stats) == 0 || stats[len(stats)-1].SubscriberID != next.SubscriberID {
			stats = append(stats, next)
			continue
		}
		sum := &stats[len(stats)-1]
		sum.Claims += next.Claims
		sum.Unpublished += next.Unpublished
		sum.Oldest, sum.OldestUnpublished = earlier(sum.Oldest, next.Oldest), earlier(sum.OldestUnpublished, next.OldestUnpublished)
		if next.Newest.After(sum.Newest) {
			sum.Newest = next.Newest
		}
	}
	return stats, err
}

// earlier returns the earlier time. It ignores the zero time, which a shard without such events reports.
func earlier(a, b time.Time) time.Time {
	if a.IsZero() || !b.IsZero() && b.Before(a) {
		return b
	}
	return a
}

// Activity implements [idempotency.Operator].
func (s *Store) Activity(ctx context.Context, subscriberID string, period time.Duration, n int) ([]int64, error) {
	sum := make([]int64, n)
	_, err := gather(s, func(shard Shard) ([]int64, error) {
		counts, err := shard.Activity(ctx, subscriberID, period, n)
		for i, count := range counts {
			sum[i] += count
		}
		return nil, err
	})
	return sum, err
}

// Purge implements [idempotency.Operator].
func (s *Store) Purge(ctx context.Context, subscriberID string, olderThan time.Duration) (deleted int64, err error) {
	_, err = gather(s, func(shard Shard) ([]int64, error) {
		n, err := shard.Purge(ctx, subscriberID, olderThan)
		deleted += n
		return nil, err
	})
	return deleted, err
}
