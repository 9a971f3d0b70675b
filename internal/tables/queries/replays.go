package queries

import (
	"context"
	"database/sql"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
)

// purgeReplays deletes a subscriber's replays that ended more than olderThan ago. Only PostgreSQL
// has their tables, and only once somebody has run a replay, perhaps with another role.
func (q *Queries) purgeReplays(ctx context.Context, subscriberID string, olderThan time.Duration) error {
	if q.hasReplayTables == "" {
		return nil
	}

	var ids []string
	err := q.tables.Purges.Do(ctx, func(ctx context.Context) error {
		// The transaction's settings keep the server from compiling the queries.
		return q.tables.Write(ctx, func(conn tables.Conn) (err error) {
			var count int
			if err := conn.Scan(ctx, q.hasReplayTables, nil, &count); err != nil || count == 0 {
				return err
			}

			ids, err = tables.QueryAll(ctx, conn, tables.ScanValue[string], q.expiredReplays, subscriberID, olderThan.Seconds())
			return err
		})
	})

	for _, id := range ids {
		if err == nil {
			err = q.purgeReplay(ctx, id)
		}
	}
	if audit.IsDenied(err) {
		return nil
	}
	return tables.WrapError("purge replays", err)
}

// purgeReplay empties a replay before deleting it, since the cascade could otherwise delete millions
// of rows in one transaction.
func (q *Queries) purgeReplay(ctx context.Context, id string) error {
	for _, statement := range []string{q.purgeReplayCopies, q.purgeReplayEvents} {
		// Each batch starts where the previous one ended, so it doesn't reread the deleted rows.
		var last sql.NullString
		err := q.tables.Purges.Repeat(ctx, func(ctx context.Context) (bool, error) {
			var next sql.NullString
			err := q.tables.Write(ctx, func(conn tables.Conn) error {
				return conn.Scan(ctx, statement, []any{id, last}, &next)
			})
			if err == nil {
				last = next
			}
			return !next.Valid, err
		})
		if err != nil {
			return err
		}
	}

	return q.tables.Purges.Do(ctx, func(ctx context.Context) error {
		return q.tables.Write(ctx, func(conn tables.Conn) error {
			_, err := conn.ExecContext(ctx, q.deleteReplay, id)
			return err
		})
	})
}
