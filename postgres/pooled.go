package postgres

import (
	"context"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
	"github.com/watermill-idempotency/idempotency/internal/database/unjoined"
)

// When a context doesn't carry an event's transaction, DB falls back to the pool. The wrappers in
// this file don't change what happens there. They only keep package unjoined informed, so that the
// middleware can warn about two mistakes that would otherwise go unnoticed:
//
//   - A handler writes outside the event's transaction, so a retry repeats the write.
//   - Other middleware keeps its own transaction open around the handler. That transaction commits
//     after the claim, so a crash in between loses its writes.

// watchedQuerier runs statements outside the event's transaction, and reports those that come from
// a handler.
type watchedQuerier struct {
	// inner is the pool, or a transaction on it.
	inner querier
	owner txOwner

	// handler is nil unless the context belongs to another store's handler.
	handler *handlerctx.Context
}

func (w watchedQuerier) Exec(ctx context.Context, query string, args ...any) (pgconn.CommandTag, error) {
	unjoined.NoteStatement(w.handler, w.owner, query)
	return w.inner.Exec(ctx, query, args...)
}

func (w watchedQuerier) Query(ctx context.Context, query string, args ...any) (pgx.Rows, error) {
	unjoined.NoteStatement(w.handler, w.owner, query)
	return w.inner.Query(ctx, query, args...)
}

func (w watchedQuerier) QueryRow(ctx context.Context, query string, args ...any) pgx.Row {
	unjoined.NoteStatement(w.handler, w.owner, query)
	return w.inner.QueryRow(ctx, query, args...)
}

func (w watchedQuerier) CopyFrom(
	ctx context.Context,
	table pgx.Identifier,
	columns []string,
	source pgx.CopyFromSource,
) (int64, error) {
	unjoined.NoteStatement(w.handler, w.owner, "copy")
	return w.inner.CopyFrom(ctx, table, columns, source)
}

func (w watchedQuerier) SendBatch(ctx context.Context, batch *pgx.Batch) pgx.BatchResults {
	unjoined.NoteStatement(w.handler, w.owner, batchSQL(batch))
	return w.inner.SendBatch(ctx, batch)
}

// watch wraps poolTx so that its statements are reported too.
func (w watchedQuerier) watch(poolTx pgx.Tx) pgx.Tx {
	return watchedTx{
		watchedQuerier: watchedQuerier{inner: poolTx, owner: w.owner, handler: w.handler},
		fallbackTx:     fallbackTx{Tx: poolTx},
	}
}

// watchedPool is the [target] for a context that doesn't carry an event's transaction.
type watchedPool struct {
	watchedQuerier
}

func watchPool(pool *pgxpool.Pool, handler *handlerctx.Context) watchedPool {
	return watchedPool{watchedQuerier: watchedQuerier{inner: pool, owner: txOwner{pool: pool}, handler: handler}}
}

// beginTx implements [target]. It wraps the transaction only if there may be something to warn
// about, so code that has nothing to do with a message gets the pool's own type.
func (w watchedPool) beginTx(ctx context.Context, options pgx.TxOptions) (pgx.Tx, error) {
	isInHandler := unjoined.NoteStatement(w.handler, w.owner, "begin")

	poolTx, err := w.owner.pool.BeginTx(ctx, options)
	if err != nil {
		return nil, err
	}
	if options.AccessMode == pgx.ReadOnly {
		return poolTx, nil
	}
	if isInHandler {
		return w.watch(poolTx), nil
	}

	noteEnd := unjoined.NoteTx(ctx)
	if noteEnd == nil {
		return poolTx, nil
	}
	return &outerTx{Tx: poolTx, noteEnd: noteEnd}, nil
}

// watchedTx is a transaction that a handler began on the pool.
type watchedTx struct {
	watchedQuerier
	fallbackTx
}

// fallbackTx provides the methods of [pgx.Tx] that [watchedQuerier] lacks, including any that a
// later pgx release adds. If watchedTx embedded pgx.Tx directly, the methods they share would be
// ambiguous.
type fallbackTx struct {
	pgx.Tx
}

func (t watchedTx) Begin(ctx context.Context) (pgx.Tx, error) {
	savepoint, err := t.Tx.Begin(ctx)
	if err != nil {
		return nil, err
	}
	return t.watch(savepoint), nil
}

// outerTx is a transaction that other middleware began for a message, and may keep open around the
// handler.
type outerTx struct {
	pgx.Tx

	noteEnd func()
}

func (t *outerTx) Commit(ctx context.Context) error {
	t.noteEnd()
	return t.Tx.Commit(ctx)
}

func (t *outerTx) Rollback(ctx context.Context) error {
	t.noteEnd()
	return t.Tx.Rollback(ctx)
}
