package outboxes

import (
	"context"
	"database/sql"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// readDelayedStats reads a table of delayed messages. If that fails, the result has IsUnreadable
// set.
func (t *Tables) readDelayedStats(ctx context.Context, table outbox) (idempotency.DelayedStats, error) {
	var stats idempotency.DelayedStats
	err := t.read(ctx, table, t.nextDelayed, []any{MaxCounted}, func(row *sql.Rows) error {
		return row.Scan(
			&stats.NextRow,
			tables.Timestamp{To: &stats.NextDue},
			tables.Timestamp{To: &stats.CheckedAt},
			&stats.Messages,
		)
	})
	if err != nil {
		return idempotency.DelayedStats{IsUnreadable: true}, err
	}
	return stats, nil
}
