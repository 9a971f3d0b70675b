package queries

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// These queries are simple enough for vtgate to run across all shards by itself.
const (
	shardedSubscribers = `select distinct subscriber_id from {schema}idempotency_claim order by subscriber_id`

	// shardedEventIDs finds the event IDs that equal $2 with or without their shard key.
	shardedEventIDs = `select event_id from {schema}idempotency_claim
		where subscriber_id = $1 and (event_id = $2 or ` + matchesPlainID + `)
		order by event_id limit ` + maxFoundIDs
)

const (
	// matchesPlainID matches the event IDs that consist of $2 and a shard key. "A" is the character
	// after "@", so the range covers every ID that starts with $2 and "@".
	matchesPlainID = `event_id > concat($2, '@') and event_id < concat($2, 'A') and ` + tables.PlainID + ` = $2`

	// maxFoundIDs limits how many claims [Sharded.Find] returns for each subscriber.
	maxFoundIDs = `100`
)

// Sharded adapts [Queries] to tables with a shard key. Except for Find, its methods query each
// shard and combine the results. If a shard is down, they return the other shards' results along
// with the error.
type Sharded struct {
	*Queries
}

// Find implements [idempotency.Operator]. It accepts an event ID with or without its shard key, and
// returns partial results in the same way as [Queries.Find].
func (s Sharded) Find(ctx context.Context, eventID string) ([]*idempotency.Record, error) {
	subscriberIDs, listErr := s.tables.ReadStrings(ctx, shardedSubscribers)

	var records []*idempotency.Record
	for _, subscriberID := range subscriberIDs {
		fullIDs, err := s.tables.ReadStrings(ctx, shardedEventIDs, subscriberID, eventID)
		if err != nil {
			return nil, tables.WrapError("find event", err)
		}

		for _, fullID := range fullIDs {
			record, err := s.Lookup(ctx, idempotency.Key{SubscriberID: subscriberID, EventID: fullID})
			if err != nil {
				return nil, err
			}
			if record != nil {
				records = append(records, record)
			}
		}
	}
	return records, tables.WrapError("find event", listErr)
}

// Unpublished implements [idempotency.Operator].
func (s Sharded) Unpublished(
	ctx context.Context,
	subscriberID string,
	olderThan time.Duration,
	limit int,
) ([]idempotency.UnpublishedEvent, error) {
	var all []idempotency.UnpublishedEvent
	err := s.eachShard(ctx, func(shard *Queries) error {
		events, err := shard.Unpublished(ctx, subscriberID, olderThan, limit)
		all = append(all, events...)
		return err
	})

	// Each shard applied the limit separately, so keep only the oldest events overall.
	slices.SortStableFunc(all, func(a, b idempotency.UnpublishedEvent) int {
		return a.ClaimedAt.Compare(b.ClaimedAt)
	})
	if len(all) > limit {
		all = all[:max(limit, 0)]
	}
	return all, err
}

// Stats implements [idempotency.Operator].
func (s Sharded) Stats(ctx context.Context) ([]idempotency.SubscriberStats, error) {
	var all []idempotency.SubscriberStats
	err := s.eachShard(ctx, func(shard *Queries) error {
		stats, err := shard.Stats(ctx)
		all = append(all, stats...)
		return err
	})
	return SumStats(all), err
}

// Activity implements [idempotency.Operator].
func (s Sharded) Activity(ctx context.Context, subscriberID string, period time.Duration, parts int) ([]int64, error) {
	if parts <= 0 {
		return nil, nil
	}

	var mu sync.Mutex
	sums := make([]int64, parts)
	err := s.tables.EachShardQueued(ctx, func(shard *tables.Tables) error {
		counts, err := s.on(shard).Activity(ctx, subscriberID, period, parts)

		mu.Lock()
		defer mu.Unlock()

		for i, count := range counts {
			sums[i] += count
		}
		return err
	})
	return sums, err
}

// Purge implements [idempotency.Operator].
func (s Sharded) Purge(ctx context.Context, subscriberID string, olderThan time.Duration) (int64, error) {
	var total atomic.Int64
	err := s.tables.EachShardQueued(ctx, func(shard *tables.Tables) error {
		deleted, err := s.on(shard).Purge(ctx, subscriberID, olderThan)
		total.Add(deleted)
		return err
	})
	return total.Load(), err
}

// eachShard calls do with the queries for each shard in turn. Tables without a shard key count as a
// single shard.
func (q *Queries) eachShard(ctx context.Context, do func(shard *Queries) error) error {
	if q.tables.Sharding == nil {
		return do(q)
	}

	return q.tables.EachShard(ctx, func(shard *tables.Tables) error {
		return do(q.on(shard))
	})
}

// on returns the queries for one shard.
func (q *Queries) on(shard *tables.Tables) *Queries {
	return &Queries{
		Statements: q.Statements,
		tables:     shard,
		claims:     q.claims,
		failures:   q.failures.On(shard),
		audit:      q.audit.On(shard),
	}
}
