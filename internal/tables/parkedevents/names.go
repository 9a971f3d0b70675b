package parkedevents

import (
	"context"
	"database/sql"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// Poll implements [parked.Table].
func (t *Table) Poll(ctx context.Context) ([]parked.Backlog, error) {
	backlogs, err := queryPool(ctx, t, scanBacklog, t.poll, parked.HeartbeatTimeout.Microseconds())
	return backlogs, tables.WrapError("look for parked events", err)
}

func scanBacklog(rows *sql.Rows, b *parked.Backlog) error {
	// These are NULL if the name has no retrying or no unavailable events, respectively.
	var isRetryDue, isProbeDue sql.NullBool
	if err := rows.Scan(&b.Name, &b.Events, &b.IsServed, &isRetryDue, &isProbeDue); err != nil {
		return err
	}

	b.IsDue = isRetryDue.Bool || isProbeDue.Bool
	b.HasRetrying = isRetryDue.Valid
	return nil
}

// Names implements [parked.Table].
func (t *Table) Names(ctx context.Context) ([]parked.Name, error) {
	const action = "read the names of parked events"

	if err := t.requireTables(ctx); err != nil {
		return nil, tables.WrapError(action, err)
	}

	names, err := queryPool(ctx, t, scanName, t.names)
	return names, tables.WrapError(action, err)
}

func scanName(rows *sql.Rows, n *parked.Name) error {
	var idleMicros int64
	if err := rows.Scan(&n.Name, &n.SubscriberID, &n.HasClaims, &idleMicros); err != nil {
		return err
	}

	n.Idle = time.Duration(idleMicros) * time.Microsecond
	return nil
}

// HasClaims implements [parked.Table].
func (t *Table) HasClaims(ctx context.Context, subscriberID string) (bool, error) {
	rows, err := queryPool(ctx, t, scanValue[int], t.anyClaim, subscriberID)
	return len(rows) > 0, tables.WrapError("look for a subscriber's claims", err)
}
