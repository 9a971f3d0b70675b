package sqlstore

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/handlertx"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// Commit implements [idempotency.Tx].
func (t *tx) Commit(ctx context.Context, produced []*message.Message) error {
	if t.isReleased() {
		return fmt.Errorf("sqlstore: commit: %w", idempotency.ErrTxEnded)
	}
	t.endSession()

	if err := t.commit(ctx, produced); err != nil {
		return fmt.Errorf("sqlstore: commit: %w", err)
	}
	return nil
}

// commit commits the transaction, waits until it's durable and releases the connection.
func (t *tx) commit(ctx context.Context, produced []*message.Message) error {
	attempt, err := t.tryCommit(ctx, produced)

	// Deferring this any earlier would return an open transaction to the pool if tryCommit
	// panicked.
	defer t.release(ctx)

	if err != nil {
		return t.handleFailedCommit(ctx, attempt, produced, err)
	}

	// On PostgreSQL, a slow COMMIT may have been interrupted while it waited for synchronous
	// standbys, in which case this waits for them again.
	return t.store.parts.Tables.AwaitDurable(ctx, attempt.startedAt, t.exec)
}

// commitAttempt describes an attempt to commit, whether or not it succeeded.
type commitAttempt struct {
	startedAt time.Time

	// mayHaveBeenSent is false if COMMIT definitely didn't reach the server.
	mayHaveBeenSent bool
}

// tryCommit checks that the transaction still holds the claim, stores the returned messages and
// sends COMMIT.
func (t *tx) tryCommit(ctx context.Context, produced []*message.Message) (commitAttempt, error) {
	if err := t.BeforeCommit(ctx); err != nil {
		return commitAttempt{}, err
	}

	if t.pgx.IsReady() {
		return t.commitPipelined(ctx, produced)
	}
	return t.commitSequentially(ctx, produced)
}

// commitSequentially implements tryCommit for connections that can't pipeline statements. That
// includes a pgx connection that's closed or busy, since only this path can tell that COMMIT was
// never sent.
func (t *tx) commitSequentially(ctx context.Context, produced []*message.Message) (commitAttempt, error) {
	// To save a round trip, the handler's last savepoint may have been left as a spare for COMMIT
	// to release. It could be read-only, so release it first if there are messages to insert.
	if len(produced) > 0 {
		if err := t.ReleaseSpareSavepoint(ctx); err != nil {
			return commitAttempt{}, err
		}
	}

	if err := t.checkClaim(ctx); err != nil {
		return commitAttempt{}, err
	}
	if err := t.insertProduced(ctx, produced); err != nil {
		return commitAttempt{}, err
	}

	startedAt := time.Now()
	err := t.store.parts.Claims.Commit(ctx, t.conn.Conn)

	// database/sql returns this error itself, for a connection that it has already discarded.
	return commitAttempt{startedAt: startedAt, mayHaveBeenSent: !errors.Is(err, sql.ErrConnDone)}, err
}

// checkClaim returns an error if the transaction no longer holds the claim. Verify detects a
// rollback by Vitess, and Check detects that the handler ended the transaction. Plain MySQL runs
// its check along with COMMIT instead.
func (t *tx) checkClaim(ctx context.Context) error {
	if err := t.claimed.Verify(ctx, t.conn); err != nil {
		return err
	}
	return t.store.parts.Claims.Check(ctx, t.conn.Conn, t.claimed.Mark)
}

func (t *tx) insertProduced(ctx context.Context, produced []*message.Message) error {
	for _, args := range t.store.parts.Claims.ProducedArgs(t.key, t.claimed.Mark, produced) {
		if _, err := t.conn.ExecContext(ctx, t.store.parts.Claims.Produce, args...); err != nil {
			return err
		}
	}
	return nil
}

// handleFailedCommit rolls back, and returns an error that tells the middleware whether the handler
// ended the transaction, the transaction rolled back, or the outcome is unknown.
func (t *tx) handleFailedCommit(
	ctx context.Context,
	attempt commitAttempt,
	produced []*message.Message,
	commitErr error,
) error {
	t.NoteIfClosedByDriverLocked(commitErr)
	wasStillOpen := !t.store.parts.Claims.IsGone(ctx, t.conn.Conn)
	rollbackErr := t.sendRollback(ctx)

	if errors.Is(commitErr, handlertx.ErrEnded) {
		storeErr := t.storeProducedSeparately(ctx, produced)
		return errors.Join(commitErr, storeErr)
	}

	// If the transaction was still open and the connection still works, the error is a rejection
	// rather than a lost response. On PostgreSQL, IsGone always returns false, so the rollback
	// alone decides.
	wasRejected := wasStillOpen && rollbackErr == nil
	if wasRejected || !attempt.mayHaveBeenSent {
		return t.RolledBack(commitErr)
	}
	return commitErr
}

// storeProducedSeparately stores the returned messages after the handler has ended the transaction
// itself. If the handler committed the claim, the redelivery will be skipped as a duplicate, so the
// messages would otherwise be lost.
func (t *tx) storeProducedSeparately(ctx context.Context, produced []*message.Message) error {
	return tables.InTx(ctx, t.store.parts.Tables.Dialect, t.conn.Conn, func() error {
		return t.insertProduced(ctx, produced)
	})
}
