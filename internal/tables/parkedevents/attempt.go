package parkedevents

import (
	"context"
	"fmt"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/fault"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// This file has the changes that a worker makes to a leased event that stays parked. For a
// successful retry, see [Table.Finish].

// Reschedule implements [parked.Table].
func (t *Table) Reschedule(ctx context.Context, e parked.Leased, f parked.Failure) error {
	failure := normalizeFailure(f)
	group := errorGroup(failure)

	err := t.withNameLock(ctx, e.Name, func(tx nameTx) error {
		return tx.endFailedRetry(ctx, e, failure, group)
	})
	return tables.WrapError("reschedule a parked event", err)
}

// endFailedRetry ends the event's lease and saves the failure, unless the event has changed since
// it was leased.
func (tx nameTx) endFailedRetry(ctx context.Context, e parked.Leased, f parked.Failure, group string) error {
	r, err := findRow(ctx, tx.conn, tx.readRow, e.ID)
	if err != nil {
		return err
	}
	if r == nil || !r.matchesLease(e) {
		return nil
	}

	// The row exists and has the same event ID, so only a correction can have made it outdated.
	isCorrected, err := tx.isOutdated(ctx, e)
	if err != nil {
		return err
	}
	if isCorrected {
		// It was the old payload that failed, which must not delay the corrected one.
		return tx.releaseLease(ctx, tx.conn, e.ID)
	}

	if err := tx.saveFailure(ctx, r, f, group); err != nil {
		return err
	}
	if f.IsAside {
		return tx.removeFromQueue(ctx, r)
	}
	return nil
}

// isOutdated reports whether the event's row is gone, or has a different event ID or correction
// than e.
func (tx nameTx) isOutdated(ctx context.Context, e parked.Leased) (bool, error) {
	var isOutdated bool
	err := tx.conn.Scan(ctx, tx.Outdated, unchangedArgs(e), &isOutdated)
	return isOutdated, err
}

// saveFailure stores the failure and the time of the next retry, and ends the lease.
func (tx nameTx) saveFailure(ctx context.Context, r *row, f parked.Failure, group string) error {
	joinedRevision := r.joinedRevision
	if group != r.group {
		joinedRevision = tx.revision
	}

	return tx.exec(ctx, tx.reschedule,
		string(f.State),
		blob(f.Error),
		group,
		joinedRevision,
		f.Attempts,
		f.Failures,
		f.DespiteClaim,
		f.Delay.Microseconds(),
		r.id,
	)
}

// removeFromQueue sets an event aside. It stays parked, but the events behind it no longer wait.
func (tx nameTx) removeFromQueue(ctx context.Context, r *row) error {
	if err := tx.exec(ctx, tx.setAside, r.id); err != nil {
		return err
	}

	_, err := tx.shrinkQueues(ctx, *r)
	return err
}

// SetLease implements [parked.Table].
func (t *Table) SetLease(ctx context.Context, e parked.Leased, remaining time.Duration) error {
	err := t.transact(ctx, t.tables.Writers, mayBeLost, func(conn tables.Conn) error {
		if remaining == 0 {
			return t.releaseLease(ctx, conn, e.ID)
		}
		return t.extendLease(ctx, conn, e.ID, remaining)
	})
	return tables.WrapError("update a parked event's lease", err)
}

// releaseLease ends a lease now, and resets the event's count of abandoned leases.
func (t *Table) releaseLease(ctx context.Context, conn tables.Conn, id int64) error {
	const resetAbandoned = true
	_, err := conn.ExecContext(ctx, t.hold, int64(0), resetAbandoned, id)
	return err
}

// extendLease makes a lease expire after the remaining time.
func (t *Table) extendLease(ctx context.Context, conn tables.Conn, id int64, remaining time.Duration) error {
	const resetAbandoned = false
	_, err := conn.ExecContext(ctx, t.hold, remaining.Microseconds(), resetAbandoned, id)
	return err
}

// Identify implements [parked.Table]. It's safe to call again if the database's response was lost.
func (t *Table) Identify(ctx context.Context, e parked.Leased, eventID string, fingerprint []byte) error {
	var isOutdated bool
	err := t.transact(ctx, t.tables.Writers, durable, func(conn tables.Conn) error {
		tx, err := t.lockName(ctx, conn, e.Name)
		if err != nil {
			return err
		}
		if err := tx.saveEventID(ctx, e, eventID, fingerprint); err != nil {
			return err
		}

		// Checking the row against the new ID also succeeds if an earlier call has already saved
		// it.
		identified := e
		identified.EventID = eventID
		isOutdated, err = tx.isOutdated(ctx, identified)
		return err
	})
	if sqlstate.IsDataException(err) {
		// The database would reject the claim for the same reason, so the event must not wait as it
		// would for an outage.
		return fmt.Errorf("%w: the database can't store this ID: %w", fault.ErrInvalidKey, err)
	}
	if err != nil {
		return tables.WrapError("save the ID of a parked event", err)
	}

	if isOutdated {
		return fault.ErrCorrected
	}
	return nil
}

// saveEventID gives the event's row a new event ID, unless the row has changed since it was leased.
func (tx nameTx) saveEventID(ctx context.Context, e parked.Leased, eventID string, fingerprint []byte) error {
	args := append([]any{eventID, hashEvent(e.Name, eventID), blob(fingerprint)}, unchangedArgs(e)...)
	return tx.exec(ctx, tx.identify, args...)
}
