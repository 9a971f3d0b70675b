package tables

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/failures"
)

// These statements are the same in all dialects. Rows are read first and then deleted by key, because MySQL locks all that a DELETE
// reads, including the claims of running handlers.
const (
	// A subquery that returns a value is never planned as a scan of all claims.
	isFailureSettled = `(f.outcome <> 'conflict' and (
		select 1 from {schema}idempotency_claim c where c.subscriber_id = f.subscriber_id and c.event_id = f.event_id
	) is not null)`
	selectFailures = `select f.subscriber_id, f.event_id, ` + isFailureSettled + ` from `

	excessFailures = selectFailures + `(
		select subscriber_id, event_id, outcome from {schema}idempotency_failure
		where subscriber_id = $1 and event_id <> $2 order by failed_at desc limit 1000 offset 999
	) f where (select count(*) from {schema}idempotency_failure where subscriber_id = $1) > 1000`
	settledFailures = selectFailures + `{schema}idempotency_failure f where $1 in ('', f.event_id) and ` + isFailureSettled + ` order by 1, 2`
)

// Deleting the errors of processed events ends even for a reader without a deadline. The next one continues after the last batch.
const (
	settleTimeout = 30 * time.Second
	settleBatch   = 50
)

var _ idempotency.FailureLog = (*Tables)(nil)

// errNoFailureTable takes the place of an empty list, which would say that no event has failed.
var errNoFailureTable = fmt.Errorf("%w: the tables are too old to keep them; run Migrate", errors.ErrUnsupported)

// SaveFailure implements [idempotency.FailureLog].
func (t *Tables) SaveFailure(ctx context.Context, e idempotency.FailedEvent) error {
	if keeps, err := t.keepsFailures(ctx); !keeps {
		return describe("save why an event failed", err)
	}
	err := t.write(ctx, func(conn Conn) error { return t.upsertFailure(ctx, conn, e) })
	if err == nil {
		err = t.dropExcessFailures(ctx, e.SubscriberID)
	}
	return describe("save why an event failed", err)
}

// Failed implements [idempotency.FailureLog].
func (t *Tables) Failed(ctx context.Context, eventID string, limit int) (events []idempotency.FailedEvent, err error) {
	if keeps, err := t.keepsFailures(ctx); !keeps {
		return nil, describe("list failed events", cmp.Or(err, errNoFailureTable))
	}
	err = t.read(ctx, t.failed, []any{eventID, limit}, func(rows *sql.Rows) error {
		for rows.Next() {
			var e idempotency.FailedEvent
			var outcome string
			if err := rows.Scan(&e.SubscriberID, &e.EventID, &e.Topic, &outcome, &e.Error, Timestamp{&e.FailedAt}, &e.Times); err != nil {
				return err
			}
			for e.Outcome = idempotency.Failed; e.Outcome < idempotency.Conflict && e.Outcome.String() != outcome; {
				e.Outcome++
			}
			events = append(events, e)
		}
		return rows.Err()
	})
	if err == nil {
		// The list is right in any case, and its reader may lack the privilege to delete.
		if err := t.deleteSettledFailures(ctx, eventID); err != nil {
			slog.DebugContext(ctx, "idempotency: errors of processed events are still stored", "error", err)
		}
	}
	return events, describe("list failed events", err)
}

// ForgetFailure implements [idempotency.FailureLog].
func (t *Tables) ForgetFailure(ctx context.Context, key idempotency.Key) (existed bool, err error) {
	if keeps, err := t.keepsFailures(ctx); !keeps {
		return false, describe("forget why an event failed", err)
	}
	err = t.write(ctx, func(conn Conn) error {
		deleted, err := affected(conn.ExecContext(ctx, t.forgetFailure, key.SubscriberID, key.EventID))
		existed = deleted > 0
		return err
	})
	return existed && err == nil, describe("forget why an event failed", err)
}

func (t *Tables) upsertFailure(ctx context.Context, conn Conn, e idempotency.FailedEvent) error {
	_, err := conn.ExecContext(ctx, t.saveFailure, e.SubscriberID, e.EventID, e.Topic, e.Outcome.String(), e.Error)
	return err
}

// dropExcessFailures deletes the oldest failures of a full list, and counts those whose events are not processed.
func (t *Tables) dropExcessFailures(ctx context.Context, subscriberID string) error {
	query := excessFailures
	if t.Sharded != nil {
		query = shardedExcessFailures
	}
	excess, err := t.readFailureRows(ctx, query, subscriberID, failures.OverflowID)
	for i := 0; i < len(excess) && err == nil; i++ {
		// Each row needs its own transaction, or events that fail at the same time would deadlock.
		err = t.write(ctx, func(conn Conn) error {
			deleted, err := affected(conn.ExecContext(ctx, t.forgetFailure, subscriberID, excess[i].EventID))
			if err != nil || deleted == 0 || excess[i].isSettled {
				return err
			}
			return t.upsertFailure(ctx, conn, failures.Overflow(subscriberID))
		})
	}
	return err
}

// deleteSettledFailures deletes the errors of processed events, because they may quote personal data.
func (t *Tables) deleteSettledFailures(ctx context.Context, eventID string) error {
	ctx, cancel := context.WithTimeout(ctx, settleTimeout)
	defer cancel()
	settled, err := t.readFailureRows(ctx, settledFailures, eventID)
	if err != nil {
		return err
	}
	for batch := range slices.Chunk(settled, settleBatch) {
		err := t.write(ctx, func(conn Conn) (err error) {
			for i := 0; i < len(batch) && err == nil; i++ {
				// A conflict may have replaced the row since it was read.
				_, err = conn.ExecContext(ctx, t.forgetFailure+` and outcome <> 'conflict'`, batch[i].SubscriberID, batch[i].EventID)
			}
			return err
		})
		if err != nil {
			return err
		}
	}
	return nil
}

type failureRow struct {
	idempotency.Key
	// isSettled reports whether the event was processed after all.
	isSettled bool
}

func (t *Tables) readFailureRows(ctx context.Context, query string, args ...any) (found []failureRow, err error) {
	err = t.read(ctx, in(t.schema)(query), args, func(rows *sql.Rows) error {
		for rows.Next() {
			var row failureRow
			if err := rows.Scan(&row.SubscriberID, &row.EventID, &row.isSettled); err != nil {
				return err
			}
			found = append(found, row)
		}
		return rows.Err()
	})
	return found, err
}
