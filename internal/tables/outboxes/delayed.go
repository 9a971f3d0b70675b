package outboxes

import (
	"context"
	"database/sql"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// addDelayedStats fills in the delayed messages of the report's readable outboxes.
func (t *Tables) addDelayedStats(ctx context.Context, boxes []outbox, report *statsReport) {
	// Each locked table costs a second. Leave the caller half of its time, or it would give up and
	// lose the outboxes' own figures too.
	if deadline, ok := ctx.Deadline(); ok {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, time.Until(deadline)/2)
		defer cancel()
	}

	delayedTables := make(map[string]*outbox)
	for _, box := range boxes {
		delayedTables[box.name()] = box.delayed
	}

	for i, stats := range report.stats {
		table := delayedTables[stats.Name]
		if table == nil || stats.IsUnreadable {
			continue
		}

		delayed, err := t.readDelayedStats(ctx, *table)
		if isMissing(err) {
			continue
		}
		report.stats[i].Delayed = &delayed

		// Callers treat an error as an outage. A missing privilege isn't one, and neither is a lock
		// that may belong to another service's migration, so only IsUnreadable reports those.
		isLockedElsewhere := !table.isInStoreSchema && sqlstate.IsLockTimeout(err)
		if err != nil && !isDenied(err) && !isLockedElsewhere {
			report.addError(tables.WrapError("read the delayed messages in "+table.name(), err))
		}
	}
}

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
