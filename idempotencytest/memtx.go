package idempotencytest

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/memoutbox"
)

// MemTx is the transaction that a [MemStore] gives to handlers. It isn't safe for concurrent use.
type MemTx struct {
	outboxTx

	store *MemStore
	keys  []idempotency.Key

	// done is closed when the transaction ends.
	done chan struct{}

	claimedAt time.Time

	// store.mu guards the remaining fields.
	effects    []string
	abortCause error
	ended      bool
}

// Write records an effect, which appears in [MemStore.Effects] once the transaction commits.
func (tx *MemTx) Write(effect string) error {
	tx.store.mu.Lock()
	defer tx.store.mu.Unlock()

	if tx.ended {
		return fmt.Errorf("idempotencytest: write %q: %w", effect, idempotency.ErrTxEnded)
	}
	if tx.abortCause != nil {
		return fmt.Errorf("idempotencytest: write %q: the transaction is aborted: %w", effect, tx.abortCause)
	}

	tx.effects = append(tx.effects, effect)
	return nil
}

// Abort simulates a failed statement on PostgreSQL, after which the transaction can only be rolled
// back.
func (tx *MemTx) Abort(cause error) {
	tx.store.mu.Lock()
	defer tx.store.mu.Unlock()

	tx.abortCause = cause
}

// commitLocked makes the claims, effects and outbox messages of an open transaction visible, and
// stores the handler's returned messages with the first claim.
func (tx *MemTx) commitLocked(produced []*message.Message) {
	store := tx.store
	for _, key := range tx.keys {
		store.claims[key].tx = nil
	}
	store.claims[tx.keys[0]].record.Produced = produced
	store.effects = append(store.effects, tx.effects...)
	memoutbox.Commit(&tx.outboxTx)

	tx.ended = true
	close(tx.done)
}

// rollbackLocked releases the transaction's claims, unless it has already ended.
func (tx *MemTx) rollbackLocked() {
	if tx.ended {
		return
	}

	for _, key := range tx.keys {
		delete(tx.store.claims, key)
	}

	tx.ended = true
	close(tx.done)
}

// storeTx is the middleware's view of a [MemTx]. It's a separate type so that handlers can't call
// Commit or Rollback.
type storeTx struct {
	tx *MemTx
}

// Raw implements [idempotency.Tx].
func (t storeTx) Raw() any {
	return t.tx
}

// ClaimedAt implements [idempotency.TimedTx].
func (t storeTx) ClaimedAt() time.Time {
	return t.tx.claimedAt
}

// Commit implements [idempotency.Tx].
func (t storeTx) Commit(ctx context.Context, produced []*message.Message) error {
	tx := t.tx
	tx.store.mu.Lock()
	defer tx.store.mu.Unlock()

	if err := ctx.Err(); err != nil {
		tx.rollbackLocked()
		return fmt.Errorf("idempotencytest: commit: %w: %w", idempotency.ErrRolledBack, err)
	}
	if tx.abortCause != nil {
		tx.rollbackLocked()
		return fmt.Errorf("idempotencytest: commit: %w: an earlier statement failed: %w",
			idempotency.ErrRolledBack, tx.abortCause)
	}

	// Any commit that gets this far uses up the error from FailCommit, even if the transaction has
	// already ended.
	injectedErr := tx.store.nextCommitErr
	tx.store.nextCommitErr = nil
	copies := copyMessages(produced)

	if tx.ended {
		return fmt.Errorf("idempotencytest: commit: %w", idempotency.ErrTxEnded)
	}

	// An injected error other than ErrRolledBack simulates a lost response, so the transaction
	// still commits.
	if errors.Is(injectedErr, idempotency.ErrRolledBack) {
		tx.rollbackLocked()
	} else {
		tx.commitLocked(copies)
	}

	if injectedErr != nil {
		return fmt.Errorf("idempotencytest: commit: %w", injectedErr)
	}
	return nil
}

// Rollback implements [idempotency.Tx].
func (t storeTx) Rollback(context.Context) error {
	t.tx.store.mu.Lock()
	defer t.tx.store.mu.Unlock()

	t.tx.rollbackLocked()
	return nil
}

// Fault implements [idempotency.Tx]. An in-memory store has no outages, so every error is the
// handler's.
func (storeTx) Fault(error) idempotency.Fault {
	return idempotency.FaultHandler
}
