package postgres

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/handlertx"
	"github.com/watermill-idempotency/idempotency/internal/tables/claims"
)

// Commit implements [idempotency.Tx]. It takes one round trip.
func (t *tx) Commit(ctx context.Context, produced []*message.Message) error {
	if t.isReleased() {
		return fmt.Errorf("postgres: commit: %w", idempotency.ErrTxEnded)
	}
	t.End() // This only cuts off the handler's access to the transaction.

	err := t.commit(ctx, produced)
	_ = t.release(ctx) // A failed cleanup doesn't change the outcome of the commit.
	if err != nil {
		return fmt.Errorf("postgres: commit: %w", err)
	}
	return nil
}

// commit commits the transaction and waits until it's durable.
func (t *tx) commit(ctx context.Context, produced []*message.Message) error {
	attempt, err := t.tryCommit(ctx, produced)
	if err != nil {
		return t.handleFailedCommit(ctx, attempt, produced, err)
	}
	t.mayHoldSessionLocks = false

	// A slow COMMIT may have been interrupted while it waited for synchronous standbys, in which
	// case this waits for them again.
	return t.store.parts.Tables.AwaitDurable(ctx, attempt.startedAt, t.exec)
}

// commitAttempt describes an attempt to commit, whether or not it succeeded.
type commitAttempt struct {
	startedAt time.Time

	// mayHaveBeenSent is false if the connection was already closed when the attempt started.
	mayHaveBeenSent bool
}

// tryCommit checks that the transaction still holds the claim, stores the returned messages and
// sends COMMIT.
func (t *tx) tryCommit(ctx context.Context, produced []*message.Message) (commitAttempt, error) {
	attempt := commitAttempt{startedAt: time.Now(), mayHaveBeenSent: !t.conn.Conn().IsClosed()}
	if err := t.BeforeCommit(ctx); err != nil {
		return attempt, err
	}

	batch := &pgx.Batch{}

	// To save a round trip, the handler's last savepoint may have been left as a spare for COMMIT
	// to release. It could be read-only, so release it first if there are messages to insert.
	releaseSQL := t.TakeSpareSavepoint()
	if releaseSQL != "" && len(produced) > 0 {
		batch.Queue(releaseSQL)
	}

	t.queueClaimCheck(batch)
	t.queueProduced(batch, produced)
	batch.Queue("commit")
	return attempt, t.sendLast(ctx, batch)
}

// queueClaimCheck queues a statement that fails the rest of the batch if the claim's transaction
// has been ended or aborted.
func (t *tx) queueClaimCheck(batch *pgx.Batch) {
	batch.Queue(claims.Check, t.claimed.Mark).Query(func(rows pgx.Rows) error {
		rows.Close()
		return claims.CheckError(rows.Err())
	})
}

func (t *tx) queueProduced(batch *pgx.Batch, produced []*message.Message) {
	for _, args := range t.store.parts.Claims.ProducedArgs(t.key, t.claimed.Mark, produced) {
		batch.Queue(t.store.parts.Claims.Produce, args...)
	}
}

// handleFailedCommit returns an error that tells the middleware whether the handler ended the
// transaction, the transaction rolled back, or the outcome is unknown.
func (t *tx) handleFailedCommit(
	ctx context.Context,
	attempt commitAttempt,
	produced []*message.Message,
	commitErr error,
) error {
	if errors.Is(commitErr, handlertx.ErrEnded) {
		storeErr := t.storeProducedSeparately(ctx, produced)
		return errors.Join(commitErr, storeErr)
	}

	// If the connection is still open, the error is a rejection rather than a lost response.
	wasRejected := !t.conn.Conn().IsClosed()
	if wasRejected || !attempt.mayHaveBeenSent {
		return t.RolledBack(commitErr)
	}
	return commitErr
}

// storeProducedSeparately stores the returned messages after the handler has ended the transaction
// itself. If the handler committed the claim, the redelivery will be skipped as a duplicate, so the
// messages would otherwise be lost.
func (t *tx) storeProducedSeparately(ctx context.Context, produced []*message.Message) error {
	// The handler may have begun another transaction.
	if err := t.pgxTx.Rollback(ctx); err != nil {
		return err
	}

	batch := &pgx.Batch{}
	t.queueProduced(batch, produced)
	return t.sendLast(ctx, batch)
}

// sendLast sends a batch after the handler has returned, when a goroutine that it left behind may
// still be scanning.
func (t *tx) sendLast(ctx context.Context, batch *pgx.Batch) error {
	return t.types.locked(func() error { return t.conn.SendBatch(ctx, batch).Close() })
}
