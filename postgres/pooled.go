package postgres

import (
	"context"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
	"github.com/watermill-idempotency/idempotency/internal/database/sqltext"
	"github.com/watermill-idempotency/idempotency/internal/database/unjoined"
)

// txOwner is an [unjoined.Pool].
type txOwner struct{ pool *pgxpool.Pool }

func (txOwner) Syntax() sqltext.Syntax { return sqltext.PostgreSQL }

func (o txOwner) Owns(raw any) bool {
	message, ok := raw.(handlerTx)
	return ok && message.eventTx.store.pool == o.pool
}

// pooled runs statements outside of a message's transaction, and lets the middleware report those of a handler.
type pooled struct {
	on    querier
	owner txOwner
	// handler is nil unless the context belongs to a handler of another store.
	handler *handlerctx.Context
}

func (p pooled) Exec(ctx context.Context, sql string, args ...any) (pgconn.CommandTag, error) {
	unjoined.Note(p.handler, p.owner, sql)
	return p.on.Exec(ctx, sql, args...)
}

func (p pooled) Query(ctx context.Context, sql string, args ...any) (pgx.Rows, error) {
	unjoined.Note(p.handler, p.owner, sql)
	return p.on.Query(ctx, sql, args...)
}

func (p pooled) QueryRow(ctx context.Context, sql string, args ...any) pgx.Row {
	unjoined.Note(p.handler, p.owner, sql)
	return p.on.QueryRow(ctx, sql, args...)
}

func (p pooled) CopyFrom(ctx context.Context, table pgx.Identifier, columns []string, source pgx.CopyFromSource) (int64, error) {
	unjoined.Note(p.handler, p.owner, "copy")
	return p.on.CopyFrom(ctx, table, columns, source)
}

func (p pooled) SendBatch(ctx context.Context, batch *pgx.Batch) pgx.BatchResults {
	unjoined.Note(p.handler, p.owner, textOf(batch))
	return p.on.SendBatch(ctx, batch)
}

// beginTx returns the pool's own type of transaction to code that has nothing to do with a message.
func (p pooled) beginTx(ctx context.Context, options pgx.TxOptions) (pgx.Tx, error) {
	isInHandler := unjoined.Note(p.handler, p.owner, "begin")
	tx, err := p.owner.pool.BeginTx(ctx, options)
	if err != nil || options.AccessMode == pgx.ReadOnly {
		return tx, err
	}
	if isInHandler {
		return p.watch(tx), nil
	}
	if end := unjoined.NoteTx(ctx); end != nil {
		return &outerTx{tx, end}, nil
	}
	return tx, nil
}

func (p pooled) watch(tx pgx.Tx) pgx.Tx {
	p.on = tx
	return watchedTx{p, otherMethods{tx}}
}

// watchedTx is a transaction that a handler has begun on the pool.
type watchedTx struct {
	pooled
	otherMethods
}

// otherMethods embeds the transaction one level deeper, so that the methods of [pooled] take precedence.
type otherMethods struct{ pgx.Tx }

func (t watchedTx) Begin(ctx context.Context) (pgx.Tx, error) {
	savepoint, err := t.Tx.Begin(ctx)
	if err != nil {
		return nil, err
	}
	return t.watch(savepoint), nil
}

// outerTx is a transaction that other middleware may keep open around the handler.
type outerTx struct {
	pgx.Tx
	end func()
}

func (t *outerTx) Commit(ctx context.Context) error {
	t.end()
	return t.Tx.Commit(ctx)
}

func (t *outerTx) Rollback(ctx context.Context) error {
	t.end()
	return t.Tx.Rollback(ctx)
}
