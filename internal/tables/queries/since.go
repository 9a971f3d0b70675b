package queries

import (
	"context"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// anyAge includes the newest claims, even after the database's clock was set back.
const anyAge = -24 * time.Hour

// CountSince returns how many events a subscriber has processed since a time, and how many of those have unpublished messages.
func (q *Queries) CountSince(ctx context.Context, subscriberID string, since time.Time) (processed, unpublished int64, err error) {
	processed, err = q.since(ctx, subscriberID, since, func(conn tables.Conn, from, to string) (n int64, err error) {
		var withMessages int64
		err = conn.Scan(ctx, q.countBatch, []any{subscriberID, from, to, event.DiscardedPrefix + "%"}, &n, &withMessages)
		unpublished += withMessages
		return n, err
	})
	return processed, unpublished, tables.Describe("count claims since a time", err)
}

// ForgetSince deletes the claims that [Queries.CountSince] counts, except those with unpublished messages. It returns their number,
// also with an error. On MySQL, it skips claims that are locked.
func (q *Queries) ForgetSince(ctx context.Context, subscriberID string, since time.Time) (deleted int64, err error) {
	deleted, err = q.since(ctx, subscriberID, since, func(conn tables.Conn, from, to string) (int64, error) {
		return tables.Affected(conn.ExecContext(ctx, q.forgetBatch, subscriberID, from, to, event.DiscardedPrefix+"%"))
	})
	return deleted, tables.Describe("forget claims since a time", err)
}

func (q *Queries) since(ctx context.Context, subscriberID string, since time.Time, do batchFunc) (total int64, err error) {
	// A batch leaves out its lower bound, so that is the last time before since that the column can hold.
	layout := tables.Choose(q.tables.Dialect, "2006-01-02T15:04:05.000000Z", "2006-01-02 15:04:05.000000", sqliteTime)
	before := since.Add(-time.Nanosecond).UTC().Format(layout)
	err = q.each(ctx, func(shard *Queries) error {
		n, err := shard.inBatches(ctx, subscriberID, before, anyAge, do)
		total += n
		return err
	})
	return total, err
}
