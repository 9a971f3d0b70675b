package sqlstore

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/database/sqltext"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/claims"
	"github.com/watermill-idempotency/idempotency/internal/tables/pauses"
)

// Claim implements [idempotency.Store]. With pgx, or MySQL with multiStatements=true, it sends
// BEGIN and the insert in a single round trip.
func (s *Store) Claim(ctx context.Context, c idempotency.Claim) (idempotency.Tx, *idempotency.Record, error) {
	if err := s.checkShardKey(c.EventID); err != nil {
		return nil, nil, fmt.Errorf("sqlstore: claim: %w", err)
	}
	s.removeProxyLimit(ctx)

	t, err := s.acquireTx(ctx, c.Key)
	if err != nil {
		return nil, nil, fmt.Errorf("sqlstore: claim: %w", err)
	}
	t.warnOfHotRows(ctx)

	result, err := t.claim(ctx, c)
	if err != nil {
		// An earlier handler may have caused the failure by changing the session, for example with
		// SET ROLE.
		if !errors.Is(err, pause.ErrRefused) {
			t.discard()
		}
		t.release(ctx)
		return nil, nil, fmt.Errorf("sqlstore: claim: %w", err)
	}
	if result.IsNew {
		return t, nil, nil
	}

	t.release(ctx)
	return nil, result.Record, nil
}

// warnOfHotRows logs a warning if most of the events in flight keep waiting for the same row locks.
func (t *tx) warnOfHotRows(ctx context.Context) {
	inFlight := t.store.limit.InUse()
	conn := t.conn.Conn
	t.store.parts.Claims.WarnOfHotRows(ctx, inFlight, func(query string) claims.Row {
		return conn.QueryRowContext(ctx, query)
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

	isDuplicate, err := t.prepareForHandler(ctx, c)
	t.store.parts.Claims.RecordInsert(c.SubscriberID, isDuplicate)
	if err != nil {
		_ = t.sendRollback(ctx) // A failed rollback closes the connection, which also rolls back.
		return claims.Result{}, err
	}
	if isDuplicate {
		return t.readDuplicate(ctx)
	}
	return claims.Result{IsNew: true}, nil
}

// prepareForHandler begins the transaction, inserts the claim and runs everything else that has to
// precede the handler.
func (t *tx) prepareForHandler(ctx context.Context, c idempotency.Claim) (isDuplicate bool, err error) {
	if t.pgx.IsReady() {
		err = t.beginPipelined(ctx, c)
	} else {
		err = t.beginSequentially(ctx, c)
	}

	// The insert returns no row if the claim already exists.
	if errors.Is(err, sql.ErrNoRows) {
		return true, nil
	}
	return false, err
}

// beginSequentially implements prepareForHandler for connections that can't pipeline statements. It
// returns [sql.ErrNoRows] for a duplicate.
func (t *tx) beginSequentially(ctx context.Context, c idempotency.Claim) error {
	if err := t.beginWithoutGapLock(ctx, c); err != nil {
		return err
	}
	if err := t.prepareSession(ctx); err != nil {
		return err
	}

	if t.store.parts.Claims.CanInsertAndSelect(t.Level) {
		// insertClaim has already checked the gate.
		return nil
	}
	return t.checkGate(ctx)
}

// beginWithoutGapLock calls beginAndInsert, and starts over once if the insert may have taken a gap
// lock that would block other events. See [lockWaitDetector]. It returns [sql.ErrNoRows] for a
// duplicate.
func (t *tx) beginWithoutGapLock(ctx context.Context, c idempotency.Claim) error {
	probablyWaited, err := t.beginAndInsert(ctx, c)
	if err != nil {
		return err
	}
	if !probablyWaited || !t.store.hasGapLocks() {
		return nil
	}

	if err := t.sendRollback(ctx); err != nil {
		return err
	}
	_, err = t.beginAndInsert(ctx, c)
	return err
}

// beginAndInsert begins the transaction and inserts the claim. It reports whether the insert seems
// to have waited for a lock, and returns [sql.ErrNoRows] for a duplicate.
func (t *tx) beginAndInsert(ctx context.Context, c idempotency.Claim) (probablyWaited bool, err error) {
	start := time.Now()

	// Some drivers would keep waiting for a lock after ctx is canceled.
	stopInterrupt := drivers.Interrupt(ctx, t.conn.Conn)
	t.claimed, err = t.insertClaim(ctx, c)
	wasInterrupted := !stopInterrupt()
	if wasInterrupted {
		return false, ctx.Err()
	}
	if err != nil {
		return false, err
	}

	return t.store.claimLockWaits.observe(time.Since(start)), nil
}

// insertClaim sends BEGIN and the insert, along with the query for the claim's gate if that can
// share their round trip.
func (t *tx) insertClaim(ctx context.Context, c idempotency.Claim) (claims.Claimed, error) {
	gate := t.store.parts.Parked.GateFrom(ctx)
	if gate == nil || !t.store.parts.Claims.CanInsertAndSelect(t.Level) {
		return t.store.parts.Claims.Insert(ctx, t.conn, c, t.Level)
	}

	query, args, dest := t.store.parts.Parked.GateQuery(gate, c.EventID)
	bound := tables.BoundSQL(tables.Bind(query, args...))

	claimed, err := t.store.parts.Claims.InsertAndSelect(ctx, t.conn, c, bound, dest)
	gate.IsChecked = err == nil
	return claimed, err
}

// prepareSession applies the store's session settings if the connection doesn't have them yet.
func (t *tx) prepareSession(ctx context.Context) error {
	if !t.claimed.IsNewSession {
		return nil
	}

	// Release the spare savepoint first, or rolling back to it would undo the settings. This avoids
	// [handlertx.EventTx.ReleaseSpareSavepoint], which would count as the handler's first use of
	// the transaction.
	release := t.TakeSpareSavepoint()
	if release != "" {
		if _, err := t.exec(ctx, release); err != nil {
			return err
		}
	}

	_, err := t.exec(ctx, t.store.parts.Claims.PrepareSession)
	return err
}

// checkGate runs the query for the claim's gate, if it has one. The gate is parking's check for a
// parked event with the same ordering key or event ID.
func (t *tx) checkGate(ctx context.Context) error {
	gate := t.store.parts.Parked.GateFrom(ctx)
	if gate == nil {
		return nil
	}

	// If the handler is likely to call Begin, a spare savepoint can be created for it in advance.
	// PostgreSQL can do that in the same round trip, but only if the query has no arguments. That
	// rules out the query for a parked event's retry.
	canShareRoundTrip := t.store.parts.Levels.Syntax == sqltext.PostgreSQL && gate.Retry == nil
	if canShareRoundTrip && t.ExpectsBegin() {
		savepointSQL := t.AddSpareSavepoint()
		return t.store.parts.Parked.CheckGateAfter(ctx, t.conn, savepointSQL, gate, t.key.EventID)
	}
	return t.store.parts.Parked.CheckGate(ctx, t.conn, t.key.EventID)
}

// readDuplicate reads the existing claim and rolls back.
func (t *tx) readDuplicate(ctx context.Context) (claims.Result, error) {
	record, hasStandbys, err := t.readRecord(ctx, t.store.parts.Claims.Record)

	// On some databases, the query includes the ROLLBACK to save a round trip.
	isRolledBack := err == nil && t.store.parts.Claims.RecordEndsTx
	if !isRolledBack {
		_ = t.sendRollback(ctx) // A failed rollback closes the connection, which also rolls back.
	}

	if err != nil {
		return claims.Result{}, err
	}
	return claims.Result{Record: record, HasStandbys: hasStandbys}, nil
}
