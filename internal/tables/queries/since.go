package queries

import (
	"context"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// anyAge is a minimum age that every claim meets. It's negative so that the newest claims are
// included even if the database's clock has been set back.
const anyAge = -24 * time.Hour

// CountSince returns how many events a subscriber has processed since the given time, and how many
// of those have unpublished messages.
func (q *Queries) CountSince(
	ctx context.Context,
	subscriberID string,
	since time.Time,
) (processed, unpublished int64, err error) {
	countBatch := func(ctx context.Context, conn tables.Conn, from, to string) (int64, error) {
		var count, withMessages int64
		err := conn.Scan(ctx, q.countBatch, []any{subscriberID, from, to, discardedTopics}, &count, &withMessages)
		unpublished += withMessages
		return count, err
	}

	processed, err = q.inBatchesSince(ctx, subscriberID, since, countBatch)
	return processed, unpublished, tables.WrapError("count recent claims", err)
}

// ForgetSince deletes the claims that [Queries.CountSince] counts, except those with unpublished
// messages. On MySQL, it also skips locked claims. It returns the number of claims deleted, even on
// error.
func (q *Queries) ForgetSince(ctx context.Context, subscriberID string, since time.Time) (int64, error) {
	forgetBatch := func(ctx context.Context, conn tables.Conn, from, to string) (int64, error) {
		return tables.Affected(conn.ExecContext(ctx, q.forgetBatch, subscriberID, from, to, discardedTopics))
	}

	deleted, err := q.inBatchesSince(ctx, subscriberID, since, forgetBatch)
	return deleted, tables.WrapError("forget recent claims", err)
}

// inBatchesSince runs [Queries.inBatches] on every shard, over the claims made at or after since.
func (q *Queries) inBatchesSince(
	ctx context.Context,
	subscriberID string,
	since time.Time,
	do batchFunc,
) (int64, error) {
	// A batch excludes its lower bound, so start from the last earlier time that the column can
	// hold. Formatting truncates to the column's precision.
	from := q.tables.FormatTime(since.Add(-time.Nanosecond))

	var total int64
	err := q.eachShard(ctx, func(shard *Queries) error {
		count, err := shard.inBatches(ctx, subscriberID, from, anyAge, do)
		total += count
		return err
	})
	return total, err
}
