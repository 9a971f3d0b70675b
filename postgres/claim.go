package postgres

import (
	"context"
	"errors"
	"fmt"

	"github.com/jackc/pgx/v5"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/claims"
	"github.com/watermill-idempotency/idempotency/internal/tables/pauses"
)

// Claim implements [idempotency.Store]. It sends BEGIN and the insert in a single round trip.
func (s *Store) Claim(ctx context.Context, c idempotency.Claim) (idempotency.Tx, *idempotency.Record, error) {
	t, err := s.acquireTx(ctx, c.Key)
	if err != nil {
		return nil, nil, fmt.Errorf("postgres: claim: %w", err)
	}
	t.warnOfHotRows(ctx)

	result, err := t.claim(ctx, c)
	if err != nil {
		if errors.Is(err, pause.ErrRefused) {
			_ = t.release(ctx) // A failed rollback closes the connection.
		} else {
			t.discard(ctx)
		}
		return nil, nil, fmt.Errorf("postgres: claim: %w", err)
	}
	if result.IsNew {
		t.mayHoldSessionLocks = true
		return t, nil, nil
	}

	_ = t.release(ctx) // The event is a duplicate even if the cleanup fails.
	return nil, result.Record, nil
}

// warnOfHotRows logs a warning if most of the events in flight keep waiting for the same row locks.
func (t *tx) warnOfHotRows(ctx context.Context) {
	inFlight := t.store.limit.InUse()
	t.store.parts.Claims.WarnOfHotRows(ctx, inFlight, func(query string) claims.Row {
		return t.conn.QueryRow(ctx, query)
	})
}

// claim either claims the event or confirms that it's a duplicate that can be acked.
func (t *tx) claim(ctx context.Context, c idempotency.Claim) (claims.Result, error) {
	result, err := t.insertOrRead(ctx, c)
	if err != nil {
		return claims.Result{}, claims.WrapInvalidKey(pauses.WrapRefusal(err))
	}
	if result.IsNew {
		return result, nil
	}

	if err := result.ConfirmDuplicate(ctx, t.exec); err != nil {
		return claims.Result{}, err
	}
	return result, nil
}

// insertOrRead inserts the event's claim and leaves the transaction open, or reads the existing
// claim if the event is a duplicate.
func (t *tx) insertOrRead(ctx context.Context, c idempotency.Claim) (claims.Result, error) {
	// During a replay, Peek looks for the claim without beginning a transaction. It recognizes a
	// replay by the consecutive duplicates that are reported to RecordInsert below.
	record, hasStandbys, err := t.store.parts.Claims.Peek(ctx, c.SubscriberID, t.readRecord)
	if err != nil {
		return claims.Result{}, err
	}
	if record != nil {
		return claims.Result{Record: record, HasStandbys: hasStandbys}, nil
	}

	isDuplicate, err := t.beginAndInsert(ctx, c)
	t.store.parts.Claims.RecordInsert(c.SubscriberID, isDuplicate)
	if err != nil {
		return claims.Result{}, err
	}
	if isDuplicate {
		return t.readDuplicate(ctx)
	}
	return claims.Result{IsNew: true}, nil
}

// beginAndInsert begins the transaction, inserts the claim and runs everything else that has to
// precede the handler.
func (t *tx) beginAndInsert(ctx context.Context, c idempotency.Claim) (isDuplicate bool, err error) {
	batch := &pgx.Batch{}
	batch.BeginTx(pgx.TxOptions{IsoLevel: pgx.TxIsoLevel(tables.LevelName(t.Level))})
	batch.Queue(t.store.parts.Claims.Claim, claims.Args(c)...).QueryRow(func(row pgx.Row) error {
		err := row.Scan(t.claimed.Columns()...)
		if errors.Is(err, pgx.ErrNoRows) {
			// The insert returns no row if the claim already exists.
			isDuplicate = true
			return nil
		}
		return err
	})
	t.queueGateCheck(ctx, batch)

	// If the handler is likely to call Begin, creating a spare savepoint now saves it a round trip.
	if t.ExpectsBegin() {
		batch.Queue(t.AddSpareSavepoint())
	}

	results := t.conn.SendBatch(ctx, batch)
	t.pgxTx = results.Tx()
	if err := results.Close(); err != nil {
		return false, err
	}

	if err := t.prepareSession(ctx); err != nil {
		return false, err
	}
	return isDuplicate, nil
}

// queueGateCheck queues the query for the claim's gate, if it has one. The gate is parking's check
// for a parked event with the same ordering key or event ID. It's a separate statement so that it
// sees events that were parked while the insert was waiting for a lock.
func (t *tx) queueGateCheck(ctx context.Context, batch *pgx.Batch) {
	gate := t.store.parts.Parked.GateFrom(ctx)
	if gate == nil {
		return
	}

	query, args, dest := t.store.parts.Parked.GateQuery(gate, t.key.EventID)
	batch.Queue(query, args...).QueryRow(func(row pgx.Row) error {
		gate.IsChecked = true
		return row.Scan(dest)
	})
}

// prepareSession applies the store's session settings if the connection doesn't have them yet.
func (t *tx) prepareSession(ctx context.Context) error {
	if !t.claimed.IsNewSession {
		return nil
	}

	// Release the spare savepoint first, or rolling back to it would undo the settings.
	if err := t.ReleaseSpareSavepoint(ctx); err != nil {
		return err
	}

	_, err := t.exec(ctx, t.store.parts.Claims.PrepareSession)
	return err
}

// readDuplicate reads the existing claim and rolls back, in one round trip.
func (t *tx) readDuplicate(ctx context.Context) (claims.Result, error) {
	var result claims.Result
	batch := &pgx.Batch{}
	batch.Queue(t.store.parts.Claims.Record, t.key.SubscriberID, t.key.EventID).Query(func(rows pgx.Rows) (err error) {
		result.Record, result.HasStandbys, err = claims.ReadRecord(rows, t.key)
		return err
	})
	batch.Queue("rollback")

	if err := t.conn.SendBatch(ctx, batch).Close(); err != nil {
		return claims.Result{}, err
	}
	return result, nil
}

// discard closes and releases the connection after a failed claim. An earlier handler may have
// caused the failure by changing the session, for example with SET ROLE.
func (t *tx) discard(ctx context.Context) {
	// The caller already has an error to report.
	_ = t.conn.Conn().Close(ctx)
	_ = t.release(ctx)
}
