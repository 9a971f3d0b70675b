package queries

import (
	"context"
	"database/sql"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// clockSkewAllowance moves the end of a period into the future, so that it includes the newest
// claims even if the database's clock is ahead.
const clockSkewAllowance = time.Second

// Activity implements [idempotency.Operator].
func (q *Queries) Activity(ctx context.Context, subscriberID string, period time.Duration, parts int) ([]int64, error) {
	var counts []int64
	err := q.tables.Purges.Do(ctx, func(ctx context.Context) (err error) {
		end := time.Now().Add(clockSkewAllowance)
		counts, err = q.estimateCounts(ctx, subscriberID, end.Add(-period), end, parts)
		return err
	})
	return counts, tables.WrapError("count claims by time", err)
}

// CountBetween is like [Queries.Activity] for a period that needn't end now. It returns separate
// counts for each shard.
func (q *Queries) CountBetween(
	ctx context.Context,
	subscriberID string,
	from, to time.Time,
	parts int,
) ([][]int64, error) {
	var countsByShard [][]int64
	err := q.eachShard(ctx, func(shard *Queries) error {
		counts, err := shard.estimateCounts(ctx, subscriberID, from, to, parts)
		countsByShard = append(countsByShard, counts)
		return err
	})
	return countsByShard, tables.WrapError("count claims by time", err)
}

// CountUpTo counts the claims that a subscriber made after from, up to and including to. It returns
// separate counts for each shard, which are exact until they reach limit.
func (q *Queries) CountUpTo(
	ctx context.Context,
	subscriberID string,
	from, to time.Time,
	limit int,
) ([]int, error) {
	args := []any{subscriberID, q.tables.FormatTime(from), q.tables.FormatTime(to), limit}

	var counts []int
	err := q.eachShard(ctx, func(shard *Queries) error {
		var count int
		err := shard.tables.Read(ctx, q.countUpTo, args, tables.EachRow(func(row *sql.Rows) error {
			return row.Scan(&count)
		}))
		counts = append(counts, count)
		return err
	})
	return counts, tables.WrapError("count claims by time", err)
}

// LastProcessed returns, for each shard, when the subscriber last processed an event, or the zero
// time if it has none there. Events that an operator discarded or skipped don't count, even though
// they have claims.
func (q *Queries) LastProcessed(ctx context.Context, subscriberID string) ([]time.Time, error) {
	var times []time.Time
	err := q.eachShard(ctx, func(shard *Queries) error {
		args := []any{subscriberID, discardedTopics}

		var last time.Time
		err := shard.tables.Read(ctx, q.lastProcessed, args, tables.EachRow(func(row *sql.Rows) error {
			return row.Scan(tables.Timestamp{To: &last})
		}))
		times = append(times, last)
		return err
	})
	return times, tables.WrapError("find last processed event", err)
}
