package tables

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"

	"github.com/watermill-idempotency/idempotency"
)

var _ idempotency.FailureLog = (*Tables)(nil)

// errNoFailureTable takes the place of an empty list, which would say that no event has failed.
var errNoFailureTable = fmt.Errorf("%w: the tables are too old to keep them; run Migrate", errors.ErrUnsupported)

// SaveFailure implements [idempotency.FailureLog].
func (t *Tables) SaveFailure(ctx context.Context, e idempotency.FailedEvent) error {
	if keeps, err := t.keepsFailures(ctx); !keeps {
		return describe("save why an event failed", err)
	}
	err := t.write(ctx, func(conn Conn) error {
		_, err := conn.ExecContext(ctx, t.saveFailure, e.SubscriberID, e.EventID, e.Topic, e.Outcome.String(), e.Error)
		return err
	})
	// Trimming needs its own transaction, or events that fail at the same time would deadlock.
	if err == nil {
		err = t.write(ctx, func(conn Conn) error {
			_, err := conn.ExecContext(ctx, t.trimFailures, e.SubscriberID)
			return err
		})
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
