package queries

import (
	"context"
	"database/sql"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
)

// maxCountedCalls is the number of calls at which [Queries.CountCalls] stops counting.
const maxCountedCalls = 1000

// fromReplays selects the audit entries of the commands that let old events run, if they were made
// after $1.
const fromReplays = `from {schema}idempotency_change where {ifSharded shard_key = '0' and }changed_at > $1
	and (action in ('forget', 'forget-since') or action = '` + audit.Resume + `' and position <> '')`

// withoutEvent is the SET clause of [Statements.detachCalls].
const withoutEvent = `set subscriber_id = null, event_id = null, ordering_key = null`

// purgeCallEvents makes a subscriber's old calls forget which events made them, since a call's record
// outlives the retention period. A call without a response keeps its event, which may be waiting for it.
func (q *Queries) purgeCallEvents(ctx context.Context, subscriberID string, olderThan time.Duration) error {
	err := q.tables.Purges.Repeat(ctx, func(ctx context.Context) (bool, error) {
		var changed int64
		err := q.tables.Write(ctx, func(conn tables.Conn) (err error) {
			changed, err = tables.Affected(conn.ExecContext(ctx, q.detachCalls, subscriberID, olderThan.Seconds()))
			return err
		})
		return changed < batchSize, err
	})

	// A role that can't update calls can't have made any.
	if audit.IsDenied(err) {
		return nil
	}
	return tables.WrapError("purge the events of calls", err)
}

// CountCalls returns the number of call records. From 1,000 up on a shard, it's an estimate. If a
// shard is down, it returns the other shards' total along with the error.
func (q *Queries) CountCalls(ctx context.Context) (int64, error) {
	var total int64
	err := q.eachShard(ctx, func(shard *Queries) error {
		count, err := shard.readNumber(ctx, q.countCalls)
		if count == maxCountedCalls {
			// A proxy may not support EXPLAIN, and the count is still right as a lower bound.
			estimate, _ := shard.estimateCalls(ctx)
			count = max(count, estimate)
		}

		total += count
		return err
	})
	return total, tables.WrapError("count calls", err)
}

func (q *Queries) estimateCalls(ctx context.Context) (int64, error) {
	switch q.tables.Dialect.(type) {
	case tables.MySQL, tables.Vitess:
		sizes, err := q.explain(ctx, []string{q.callEstimate})
		return sumOf(sizes), err
	default:
		return q.readNumber(ctx, q.callEstimate)
	}
}

func (q *Queries) readNumber(ctx context.Context, query string) (number int64, err error) {
	err = q.tables.Read(ctx, query, nil, tables.EachRow(func(row *sql.Rows) error { return row.Scan(&number) }))
	return number, err
}

// ListReplays returns the subscriber, position and time of each audit entry that says that an
// operator deleted claims or ended a pause after the given time. Unlike the audit log's own queries,
// it fails if the role may not read the log.
func (q *Queries) ListReplays(ctx context.Context, after time.Time) ([]audit.Change, error) {
	var changes []audit.Change
	err := q.tables.Read(ctx, q.replays, []any{q.tables.FormatTime(after)}, tables.EachRow(func(row *sql.Rows) error {
		var c audit.Change
		err := row.Scan(&c.SubscriberID, &c.Position, tables.Timestamp{To: &c.ChangedAt})
		changes = append(changes, c)
		return err
	}))
	return changes, tables.WrapError("read audit log", err)
}
