package queries

import (
	"cmp"
	"context"
	"database/sql"
	"slices"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// Stats implements [idempotency.Operator].
func (q *Queries) Stats(ctx context.Context) (stats []idempotency.SubscriberStats, err error) {
	err = q.readStats(ctx, func(rows *sql.Rows) error {
		for rows.Next() {
			var s idempotency.SubscriberStats
			err := rows.Scan(&s.SubscriberID, &s.Claims, tables.Timestamp{To: &s.Oldest}, tables.Timestamp{To: &s.Newest}, &s.Unpublished, tables.Timestamp{To: &s.OldestUnpublished})
			if err != nil {
				return err
			}
			stats = append(stats, s)
		}
		return rows.Err()
	})
	for i := range stats {
		if err == nil {
			err = q.estimate(ctx, &stats[i])
		}
	}
	return stats, tables.Describe("count claims", err)
}

func (q *Queries) readStats(ctx context.Context, scan func(rows *sql.Rows) error) error {
	return q.tables.Lend(ctx, nil, func(conn *sql.Conn) error {
		// PostgreSQL overrates the cost of this query, and would compile it each time.
		if q.tables.Dialect == (tables.PostgreSQL{}) {
			tx, err := conn.BeginTx(ctx, nil)
			if err != nil {
				return err
			}
			defer func() { _ = tx.Rollback() }()
			if _, err := tx.ExecContext(ctx, "set local jit = off"); err != nil {
				return err
			}
		}
		return q.tables.On(conn).Read(ctx, q.stats, nil, scan)
	})
}

// Activity implements [idempotency.Operator].
func (q *Queries) Activity(ctx context.Context, subscriberID string, period time.Duration, parts int) ([]int64, error) {
	// The database's clock may be ahead.
	now := time.Now().Add(time.Second)
	counts, err := q.count(ctx, subscriberID, now.Add(-period), now, parts)
	return counts, tables.Describe("count claims by time", err)
}

// estimate replaces the number of claims if [Statements] have not counted all of them.
func (q *Queries) estimate(ctx context.Context, s *idempotency.SubscriberStats) error {
	if q.statsLimit == 0 || s.Claims < q.statsLimit {
		return nil
	}
	parts, err := q.count(ctx, s.SubscriberID, s.Oldest, s.Newest, 50)
	total := int64(0)
	for _, n := range parts {
		total += n
	}
	s.Claims = max(s.Claims, total)
	return err
}

// sqliteTime is the format of times in SQLite, which compares them as texts. The other databases can read it.
const sqliteTime = "2006-01-02T15:04:05.000Z"

// count estimates the number of claims in equal parts of a time. Reading all of them takes seconds if there are millions. So it
// counts up to 60, and concludes the rest from how long the first 30 and the last 30 took. With only one of them, a burst at that
// end would count for the whole part.
func (q *Queries) count(ctx context.Context, subscriberID string, from, to time.Time, parts int) ([]int64, error) {
	length := to.Sub(from) / time.Duration(parts)
	bounds := make(tables.BoundList, parts)
	for i := range bounds {
		first := from.Add(time.Duration(i) * length).UTC()
		bounds[i] = [2]string{first.Format(sqliteTime), first.Add(length).Format(sqliteTime)}
	}
	counts := make([]int64, 0, parts)
	err := q.tables.Read(ctx, q.parts, []any{subscriberID, bounds}, func(rows *sql.Rows) error {
		for rows.Next() {
			var n int64
			var early, late time.Time
			if err := rows.Scan(&n, tables.Timestamp{To: &early}, tables.Timestamp{To: &late}); err != nil {
				return err
			}
			if n == 60 {
				first := from.Add(time.Duration(len(counts)) * length)
				sampled := early.Sub(first) + first.Add(length).Sub(late)
				n = max(n, int64(60*float64(length)/float64(max(sampled, time.Millisecond))))
			}
			counts = append(counts, n)
		}
		return rows.Err()
	})
	return counts, err
}

// SumStats combines the statistics of several shards, ordered by subscriber ID.
func SumStats(all []idempotency.SubscriberStats) (stats []idempotency.SubscriberStats) {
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
	return stats
}

// earlier returns the earlier time. It ignores the zero time, which a shard without such events reports.
func earlier(a, b time.Time) time.Time {
	if a.IsZero() || !b.IsZero() && b.Before(a) {
		return b
	}
	return a
}
