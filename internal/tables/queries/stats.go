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

// estimateParts is the number of parts into which a subscriber's history is divided to estimate its
// total number of claims.
const estimateParts = 50

// Stats implements [idempotency.Operator].
func (q *Queries) Stats(ctx context.Context) ([]idempotency.SubscriberStats, error) {
	stats, err := q.readStats(ctx)
	if err != nil {
		return nil, tables.WrapError("count claims", err)
	}

	// PostgreSQL's query estimates large numbers by itself.
	switch q.tables.Dialect.(type) {
	case tables.MySQL, tables.Vitess:
		err = q.countOnMySQL(ctx, stats)
	case tables.SQLite:
		err = q.estimateOnSQLite(ctx, stats)
	}
	if err != nil {
		return nil, tables.WrapError("count claims", err)
	}
	return stats, nil
}

func (q *Queries) readStats(ctx context.Context) ([]idempotency.SubscriberStats, error) {
	var stats []idempotency.SubscriberStats
	err := q.readWithoutJIT(ctx, q.stats, tables.EachRow(func(row *sql.Rows) error {
		var s idempotency.SubscriberStats
		err := row.Scan(
			&s.SubscriberID,
			&s.Claims,
			tables.Timestamp{To: &s.Oldest},
			tables.Timestamp{To: &s.Newest},
			&s.Unpublished,
			tables.Timestamp{To: &s.OldestUnpublished},
		)
		if err != nil {
			return err
		}
		stats = append(stats, s)
		return nil
	}))
	return stats, err
}

// readWithoutJIT runs a query with PostgreSQL's JIT compiler turned off. PostgreSQL overestimates
// the cost of the stats query, and would otherwise compile it on every run.
func (q *Queries) readWithoutJIT(ctx context.Context, query string, scan func(rows *sql.Rows) error) error {
	if _, isPostgreSQL := q.tables.Dialect.(tables.PostgreSQL); !isPostgreSQL {
		return q.tables.Read(ctx, query, nil, scan)
	}

	return q.tables.WithConn(ctx, nil, func(conn *sql.Conn) error {
		// The transaction only limits the scope of the setting. The query runs in it because it
		// uses the same connection.
		tx, err := conn.BeginTx(ctx, nil)
		if err != nil {
			return err
		}
		defer func() { _ = tx.Rollback() }()

		if _, err := tx.ExecContext(ctx, "set local jit = off"); err != nil {
			return err
		}
		return q.tables.On(conn).Read(ctx, query, nil, scan)
	})
}

// estimateOnSQLite estimates the claims of each subscriber whose count stopped at its limit.
func (q *Queries) estimateOnSQLite(ctx context.Context, stats []idempotency.SubscriberStats) error {
	for i := range stats {
		if stats[i].Claims < sqliteMaxCounted {
			continue
		}
		if err := q.estimateFromParts(ctx, &stats[i]); err != nil {
			return err
		}
	}
	return nil
}

// estimateFromParts raises stats.Claims to an estimate that needs no statistics. It reads thousands
// of claims, and runs low if they arrived in bursts.
func (q *Queries) estimateFromParts(ctx context.Context, stats *idempotency.SubscriberStats) error {
	counts, err := q.estimateCounts(ctx, stats.SubscriberID, stats.Oldest, stats.Newest, estimateParts)
	if err != nil {
		return err
	}

	stats.Claims = max(stats.Claims, sumOf(counts))
	return nil
}

func sumOf(counts []int64) int64 {
	var total int64
	for _, count := range counts {
		total += count
	}
	return total
}

// SumStats merges the statistics of several shards into one entry per subscriber, ordered by
// subscriber ID.
func SumStats(all []idempotency.SubscriberStats) []idempotency.SubscriberStats {
	sorted := slices.SortedStableFunc(slices.Values(all), func(a, b idempotency.SubscriberStats) int {
		return cmp.Compare(a.SubscriberID, b.SubscriberID)
	})

	var sums []idempotency.SubscriberStats
	for _, next := range sorted {
		isNewSubscriber := len(sums) == 0 || sums[len(sums)-1].SubscriberID != next.SubscriberID
		if isNewSubscriber {
			sums = append(sums, next)
			continue
		}

		sum := &sums[len(sums)-1]
		sum.Claims += next.Claims
		sum.Unpublished += next.Unpublished
		sum.Oldest = earlier(sum.Oldest, next.Oldest)
		sum.OldestUnpublished = earlier(sum.OldestUnpublished, next.OldestUnpublished)
		if next.Newest.After(sum.Newest) {
			sum.Newest = next.Newest
		}
	}
	return sums
}

// earlier returns the earlier of two times. It ignores the zero time, which a shard reports if it
// has no matching events.
func earlier(a, b time.Time) time.Time {
	if a.IsZero() {
		return b
	}
	if !b.IsZero() && b.Before(a) {
		return b
	}
	return a
}
