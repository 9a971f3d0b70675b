package queries

import (
	"cmp"
	"context"
	"database/sql"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// Introduce returns the name by which people know the database, and its time. The name has no host and no user.
func (q *Queries) Introduce(ctx context.Context) (name string, now time.Time, err error) {
	err = q.tables.Read(ctx, q.introduce, nil, tables.EachRow(func(row *sql.Rows) error { return row.Scan(&name, tables.Timestamp{To: &now}) }))
	schema := tables.Unquote(q.tables.Schema)
	return tables.Choose(q.tables.Dialect, name+", schema "+schema, schema, cmp.Or(name, "SQLite in memory")), now, tables.Describe("read the database's clock", err)
}

// LastProcessed returns a time for each shard in which the subscriber has processed an event. Unlike the newest claim, that time does
// not move when a person discards or skips an event.
func (q *Queries) LastProcessed(ctx context.Context, subscriberID string) (times []time.Time, err error) {
	err = q.each(ctx, func(shard *Queries) error {
		return shard.tables.Read(ctx, q.lastProcessed, []any{subscriberID, event.DiscardedPrefix + "%"}, tables.EachRow(func(row *sql.Rows) error {
			times = append(times, time.Time{})
			return row.Scan(tables.Timestamp{To: &times[len(times)-1]})
		}))
	})
	return times, tables.Describe("find the last event", err)
}

// CountBetween is [Queries.Activity] for any period. It returns all parts of one shard, and then those of the next.
func (q *Queries) CountBetween(ctx context.Context, subscriberID string, from, to time.Time, parts int) (counts []int64, err error) {
	err = q.each(ctx, func(shard *Queries) error {
		some, err := shard.count(ctx, subscriberID, from, to, parts)
		counts = append(counts, some...)
		return err
	})
	return counts, tables.Describe("count claims by time", err)
}
