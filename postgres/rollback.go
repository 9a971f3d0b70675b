package postgres

import (
	"context"
	"errors"
	"fmt"

	"github.com/jackc/pgx/v5"

	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// Rollback implements [idempotency.Tx].
func (t *tx) Rollback(ctx context.Context) error {
	var rollbackErr error
	if !t.isReleased() {
		t.End() // This only cuts off the handler's access to the transaction.
		rollbackErr = t.release(ctx)
	}

	// ROLLBACK can't undo a claim that the handler has committed itself.
	withdrawErr := t.Withdraw(ctx, t.store)

	if err := errors.Join(rollbackErr, withdrawErr); err != nil {
		return fmt.Errorf("postgres: rollback: %w", err)
	}
	return nil
}

// release rolls back anything that isn't committed, and returns the connection to the pool.
func (t *tx) release(ctx context.Context) error {
	conn := t.conn
	t.conn = nil
	defer t.store.limit.Release()
	defer conn.Release()

	// Rows that are still open get the connection's type map to themselves.
	if t.types.borrowers.Load() > 0 {
		defer func() { _ = conn.Conn().Close(ctx) }() // The socket is closed even if this fails.
	}

	if !t.mayHoldSessionLocks && conn.Conn().PgConn().TxStatus() == txStatusIdle {
		return nil
	}
	return t.rollback(ctx, conn.Conn())
}

// rollback rolls back and releases any session-level advisory locks. It closes conn if it isn't
// safe to reuse.
func (t *tx) rollback(ctx context.Context, conn *pgx.Conn) error {
	// The connection is busy if the handler left rows open on the raw *pgx.Conn. The rollback then
	// fails, but the database isn't at fault.
	isBusy := conn.PgConn().IsBusy()

	_, err := conn.Exec(ctx, tables.PostgreSQL{}.Rollback())
	if err != nil && !isBusy {
		t.NoteConnectionLost()
	}

	// An earlier handler may have left a setting on the connection that would fail the next attempt
	// too.
	if err != nil || t.MayBeDirty() {
		_ = conn.Close(ctx) // The socket is closed even if this fails.
	}
	return err
}

func (t *tx) isReleased() bool {
	return t.conn == nil
}
