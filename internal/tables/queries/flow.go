package queries

import (
	"cmp"
	"context"
	"database/sql"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// Name returns the name by which people know the database, without host and user. After an error, it says that the name is unknown.
func (q *Queries) Name(ctx context.Context) (name string, err error) {
	if q.name != "" {
		err = q.tables.Read(ctx, q.name, nil, tables.EachRow(func(row *sql.Rows) error { return row.Scan(&name) }))
	}
	if err != nil {
		return "unknown database", tables.Describe("read the database's name", err)
	}
	schema := tables.Unquote(q.tables.Schema)
	return tables.Choose(q.tables.Dialect, name+", schema "+schema, schema, cmp.Or(name, "SQLite in memory")), nil
}

// LastProcessed returns the time of the subscriber's last event in each shard, or the zero time. Unlike the newest claim, that time
// does not move when a person discards or skips an event.
func (q *Queries) LastProcessed(ctx context.Context, subscriberID string) (times []time.Time, err error) {
	err = q.each(ctx, func(shard *Queries) error {
		times = append(times, time.Time{})
		scan := func(row *sql.Rows) error { return row.Scan(tables.Timestamp{To: &times[len(times)-1]}) }
		return shard.tables.Read(ctx, q.lastProcessed, []any{subscriberID, event.DiscardedPrefix + "%"}, tables.EachRow(scan))
	})
	return times, tables.Describe("find the last event", err)
}

// CountBetween is [Queries.Activity] for any period. It returns a list for each shard.
func (q *Queries) CountBetween(ctx context.Context, subscriberID string, from, to time.Time, parts int) (ofShards [][]int64, err error) {
	err = q.each(ctx, func(shard *Queries) error {
		counts, err := shard.count(ctx, subscriberID, from, to, parts)
		ofShards = append(ofShards, counts)
		return err
	})
	return ofShards, tables.Describe("count claims by time", err)
}
