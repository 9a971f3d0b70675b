package queries

import (
	"context"
	"slices"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// Sharded are the queries on tables with a shard key. These methods ask each shard and combine the answers. If a shard is down, the
// answers of the others come with an error.
type Sharded struct{ *Queries }

// These queries are simple enough for vtgate to combine the answers of all shards.
const (
	shardedSubscribers = `select distinct subscriber_id from {schema}idempotency_claim order by subscriber_id`
	// The letter A follows the character @.
	shardedEventIDs = `select event_id from {schema}idempotency_claim
		where subscriber_id = $1 and (event_id = $2 or event_id > concat($2, '@') and event_id < concat($2, 'A') and ` + tables.PlainID + ` = $2)
		order by event_id limit 100`
)

// Find implements [idempotency.Operator]. The event ID may lack its shard key.
func (s Sharded) Find(ctx context.Context, eventID string) (records []*idempotency.Record, err error) {
	subscriberIDs, err := s.tables.ReadTexts(ctx, shardedSubscribers)
	for _, subscriberID := range subscriberIDs {
		ids, err := s.tables.ReadTexts(ctx, shardedEventIDs, subscriberID, eventID)
		if err != nil {
			return nil, tables.Describe("find an event", err)
		}
		for _, id := range ids {
			record, err := s.Lookup(ctx, idempotency.Key{SubscriberID: subscriberID, EventID: id})
			if err != nil {
				return nil, err
			}
			if record != nil {
				records = append(records, record)
			}
		}
	}
	return records, tables.Describe("find an event", err)
}

// Unpublished implements [idempotency.Operator].
func (s Sharded) Unpublished(ctx context.Context, subscriberID string, olderThan time.Duration, limit int) (events []idempotency.UnpublishedEvent, err error) {
	err = s.each(ctx, func(shard *Queries) error {
		some, err := shard.Unpublished(ctx, subscriberID, olderThan, limit)
		events = append(events, some...)
		return err
	})
	slices.SortStableFunc(events, func(a, b idempotency.UnpublishedEvent) int { return a.ClaimedAt.Compare(b.ClaimedAt) })
	return events[:max(0, min(limit, len(events)))], err
}

// Stats implements [idempotency.Operator].
func (s Sharded) Stats(ctx context.Context) (all []idempotency.SubscriberStats, err error) {
	err = s.each(ctx, func(shard *Queries) error {
		some, err := shard.Stats(ctx)
		all = append(all, some...)
		return err
	})
	return SumStats(all), err
}

// Activity implements [idempotency.Operator].
func (s Sharded) Activity(ctx context.Context, subscriberID string, period time.Duration, parts int) ([]int64, error) {
	sums := make([]int64, parts)
	return sums, s.each(ctx, func(shard *Queries) error {
		counts, err := shard.Activity(ctx, subscriberID, period, parts)
		for i, n := range counts {
			sums[i] += n
		}
		return err
	})
}

// Purge implements [idempotency.Operator].
func (s Sharded) Purge(ctx context.Context, subscriberID string, olderThan time.Duration) (deleted int64, err error) {
	err = s.each(ctx, func(shard *Queries) error {
		n, err := shard.Purge(ctx, subscriberID, olderThan)
		deleted += n
		return err
	})
	return deleted, err
}

func (q *Queries) each(ctx context.Context, do func(shard *Queries) error) error {
	if q.tables.Sharding == nil {
		return do(q)
	}
	return q.tables.EachShard(ctx, func(shard *tables.Tables) error {
		return do(&Queries{q.Statements, shard, q.claims, q.failures.On(shard), q.audit.On(shard)})
	})
}
