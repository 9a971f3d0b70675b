package sqlstore

import (
	"context"
	"database/sql"
	"errors"
	"fmt"

	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// Rollback implements [idempotency.Tx].
func (t *tx) Rollback(ctx context.Context) error {
	var rollbackErr error
	if !t.isReleased() {
		t.endSession()
		rollbackErr = t.sendRollback(ctx)

		// A failed handler may have left GET_LOCK locks behind. On Vitess, a statement to release
		// them would tie up one of a tablet's connections, so close the session instead.
		if t.conn.IsVitess() {
			t.discard()
		}
		t.release(ctx)
	}

	// ROLLBACK can't undo a claim that the handler has committed itself.
	withdrawErr := t.Withdraw(ctx, t.store)

	if err := errors.Join(rollbackErr, withdrawErr); err != nil {
		return fmt.Errorf("sqlstore: rollback: %w", err)
	}
	return nil
}

// sendRollback rolls back the transaction, and closes the connection if it isn't safe to reuse.
func (t *tx) sendRollback(ctx context.Context) error {
	err := tables.Rollback(ctx, t.store.parts.Tables.Dialect, t.conn.Conn)
	if err != nil {
		t.NoteConnectionLost()
	}

	// An earlier handler may have left a setting on the connection that would fail the next attempt
	// too.
	if t.MayBeDirty() {
		t.discard()
	}
	return err
}

// discard closes the connection so that the pool can't reuse it. The caller must still call
// release.
func (t *tx) discard() {
	t.store.parts.Tables.Discard(t.conn.Conn)
}

// release returns the connection to the pool. The transaction must already have ended.
func (t *tx) release(ctx context.Context) {
	// With autocommit off, the writes of the connection's next user might never commit.
	if t.HasSetAutocommit {
		t.discard()
	}

	// Only Vitess has session settings to restore. Trying is harmless if the connection was
	// discarded.
	if t.Level == sql.LevelDefault {
		t.conn.RestoreSettings(ctx)
	} else {
		t.conn.RestoreSettingsAndLevel(ctx)
	}

	_ = t.conn.Close() // This fails only if the connection is already closed.
	t.conn.Conn = nil
	t.store.limit.Release()
}

func (t *tx) isReleased() bool {
	return t.conn.Conn == nil
}
