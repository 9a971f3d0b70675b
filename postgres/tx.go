package postgres

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/handlertx"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/claims"
)

// tx is a transaction that holds a claim.
type tx struct {
	*handlertx.Event
	store *Store
	key   idempotency.Key
	// conn is nil when the transaction is over.
	conn    *pgxpool.Conn
	tx      pgx.Tx
	claimed claims.Claimed

	// isUsed says that a handler has run and not succeeded, so it may have left locks on the session.
	isUsed bool
}

// Raw implements [idempotency.Tx].
func (t *tx) Raw() any {
	return handlerTx{joined{Tx: t.tx, eventTx: t, source: handlertx.Source{IsDirect: true}}}
}

// Control implements [handlertx.Conn].
func (t *tx) Control(ctx context.Context, statements string) error {
	_, err := t.exec(ctx, statements)
	return err
}

// IsGone implements [handlertx.Conn].
func (t *tx) IsGone(context.Context) bool { return t.conn.Conn().PgConn().TxStatus() == 'I' }

// MayDelayRelease implements [handlertx.Conn]. The status also shows failures that the session has not seen, such as those of a tracer.
func (t *tx) MayDelayRelease() bool { return t.conn.Conn().PgConn().TxStatus() == 'T' }

// Record implements [handlertx.Conn].
func (t *tx) Record(ctx context.Context) (*idempotency.Record, error) {
	record, _, err := t.readRecord(ctx, t.store.claims.Record)
	return record, err
}

// SelfWait returns an error if the handler waits for something that is not freed until it returns. The middleware calls it.
func (t *tx) SelfWait(ctx context.Context) error {
	return t.store.claims.SelfWait(ctx, t.claimed.Mark, t.store.usage)
}

// ClaimedAt returns the time of the claim. After an unanswered COMMIT, the middleware recognises its own claim by it.
func (t *tx) ClaimedAt() time.Time { return t.claimed.At }

// Commit implements [idempotency.Tx]. It takes one round trip.
func (t *tx) Commit(ctx context.Context, produced []*message.Message) error {
	if t.conn == nil {
		return fmt.Errorf("postgres: commit: %w", idempotency.ErrTxEnded)
	}
	t.End()
	wasClosed, began := t.conn.Conn().IsClosed(), time.Now()
	err := t.commit(ctx, produced)
	switch {
	case err == nil:
	case errors.Is(err, handlertx.ErrEnded):
		err = errors.Join(err, t.storeProduced(ctx, produced))
	case wasClosed || !t.conn.Conn().IsClosed():
		// COMMIT was not sent, or the server has refused it and still answers.
		err = t.RolledBack(err)
	}
	if err == nil {
		t.isUsed = false
		err = t.store.tables.Committed(ctx, began, t.exec)
	}
	_ = t.end(ctx)
	if err != nil {
		return fmt.Errorf("postgres: commit: %w", err)
	}
	return nil
}

func (t *tx) commit(ctx context.Context, produced []*message.Message) error {
	if err := t.Settle(ctx); err != nil {
		return err
	}
	batch := &pgx.Batch{}
	// COMMIT releases a spare savepoint, but the messages come earlier, and the savepoint may be read-only.
	if release := t.TakeSpare(); release != "" && len(produced) > 0 {
		batch.Queue(release)
	}
	batch.Queue(claims.Check, t.claimed.Mark).Query(func(rows pgx.Rows) error {
		rows.Close()
		return claims.CheckError(rows.Err())
	})
	t.queueProduced(batch, produced)
	batch.Queue("commit")
	return t.conn.SendBatch(ctx, batch).Close()
}

func (t *tx) queueProduced(batch *pgx.Batch, produced []*message.Message) {
	for _, args := range t.store.claims.ProducedArgs(t.key, t.claimed.Mark, produced) {
		batch.Queue(t.store.claims.Produce, args...)
	}
}

// storeProduced stores messages after the handler has ended the transaction. If it has committed the claim, the redelivery
// is a duplicate and needs them.
func (t *tx) storeProduced(ctx context.Context, produced []*message.Message) error {
	// The handler may have begun another transaction.
	if err := t.tx.Rollback(ctx); err != nil {
		return err
	}
	batch := &pgx.Batch{}
	t.queueProduced(batch, produced)
	return t.conn.SendBatch(ctx, batch).Close()
}

func (t *tx) exec(ctx context.Context, statement string) (rows int64, err error) {
	tag, err := t.conn.Exec(ctx, statement)
	return tag.RowsAffected(), err
}

// Rollback implements [idempotency.Tx].
func (t *tx) Rollback(ctx context.Context) error {
	var err error
	if t.conn != nil {
		t.End()
		err = t.end(ctx)
	}
	if err := errors.Join(err, t.Withdraw(ctx, t.store)); err != nil {
		return fmt.Errorf("postgres: rollback: %w", err)
	}
	return nil
}

// end rolls back what is not committed and returns the connection to the pool.
func (t *tx) end(ctx context.Context) error {
	conn := t.conn
	t.conn = nil
	defer t.store.limit.Release()
	defer conn.Release()
	if !t.isUsed && conn.Conn().PgConn().TxStatus() == 'I' {
		return nil
	}
	// The connection is busy if the handler has left rows of Conn() open.
	isBusy := conn.Conn().PgConn().IsBusy()
	_, err := conn.Exec(ctx, tables.PostgreSQL{}.Rollback())
	if err != nil && !isBusy {
		t.Lost()
	}
	if err != nil || t.IsSuspect() {
		_ = conn.Conn().Close(ctx)
	}
	return err
}
