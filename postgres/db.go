package postgres

import (
	"context"
	"database/sql"
	"errors"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
	"github.com/watermill-idempotency/idempotency/internal/database/handlertx"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// Pool is the type to give your repositories in place of *pgxpool.Pool. Both that pool and [DB] implement it, so the same repository
// works in protected handlers and elsewhere. The code that sqlc generates accepts a Pool, and so do pgx.BeginFunc and pgx.BeginTxFunc.
//
// It lacks Acquire, because a second connection cannot join the handler's transaction. Keep the real pool for that, for Ping and for Close.
type Pool interface {
	Exec(ctx context.Context, sql string, args ...any) (pgconn.CommandTag, error)
	Query(ctx context.Context, sql string, args ...any) (pgx.Rows, error)
	QueryRow(ctx context.Context, sql string, args ...any) pgx.Row
	CopyFrom(ctx context.Context, table pgx.Identifier, columns []string, source pgx.CopyFromSource) (int64, error)
	SendBatch(ctx context.Context, b *pgx.Batch) pgx.BatchResults
	Begin(ctx context.Context) (pgx.Tx, error)
	BeginTx(ctx context.Context, options pgx.TxOptions) (pgx.Tx, error)
}

var _, _ Pool = (*pgxpool.Pool)(nil), (*DB)(nil)

// DB replaces the pool in your repositories, so that their statements join the handler's transaction. It implements [Pool], and
// is safe for concurrent use.
//
// With a message's context, a statement joins the message's transaction, and Begin returns a savepoint, which has the level of
// [WithIsolation]. All savepoints of a message share their locks, so do not run them in parallel. After the handler has returned, a
// statement with its context fails with [idempotency.ErrTxEnded]. The manual lists all [differences] from the pool.
// If a handler ignores an error that the pool would not have returned, the event fails, or the log names it.
//
// With any other context, DB uses the pool. If a handler passes such a context, the middleware logs that once, because a retry would
// repeat the statement. It does the same for a write from the handler of a store on another pool. To work outside the transaction on
// purpose, use the pool itself or [idempotency.WithUnprotectedWrites].
//
// To save round trips, Begin and Commit may send nothing in a handler. If the connection is lost, the next statement or the event's
// commit notices that, and the handler runs again.
//
// [differences]: https://github.com/watermill-idempotency/idempotency/blob/main/docs/limits.md#storedb
type DB struct{ pool *pgxpool.Pool }

// DB returns what repositories use instead of the pool:
//
//	labels := sqlc.New(store.DB())
func (s *Store) DB() *DB { return &DB{s.pool} }

// querier is a pool or a transaction.
type querier interface {
	Exec(ctx context.Context, sql string, args ...any) (pgconn.CommandTag, error)
	Query(ctx context.Context, sql string, args ...any) (pgx.Rows, error)
	QueryRow(ctx context.Context, sql string, args ...any) pgx.Row
	CopyFrom(ctx context.Context, table pgx.Identifier, columns []string, source pgx.CopyFromSource) (int64, error)
	SendBatch(ctx context.Context, b *pgx.Batch) pgx.BatchResults
}

// querierFor returns where a statement belongs.
func (db *DB) querierFor(ctx context.Context) querier {
	owner := txOwner{db.pool}
	raw, isOwn, err := handlerctx.Tx(ctx, owner.Owns)
	if errors.Is(err, idempotency.ErrTxEnded) {
		handlerctx.From(ctx).NoteRefusal()
		return joined{eventTx: &tx{Event: &handlertx.Event{Session: handlertx.Refusing(err)}}}
	}
	if !isOwn {
		return pooled{on: db.pool, owner: owner, handler: handlerctx.From(ctx)}
	}
	message, _ := raw.(handlerTx)
	return joined{Tx: message.Tx, eventTx: message.eventTx}
}

// Exec executes a statement.
func (db *DB) Exec(ctx context.Context, sql string, args ...any) (pgconn.CommandTag, error) {
	return db.querierFor(ctx).Exec(ctx, sql, args...)
}

// Query executes a statement that returns rows. In a message's transaction it reads them all before it returns.
func (db *DB) Query(ctx context.Context, sql string, args ...any) (pgx.Rows, error) {
	return db.querierFor(ctx).Query(ctx, sql, args...)
}

// QueryRow executes a statement that returns one row.
func (db *DB) QueryRow(ctx context.Context, sql string, args ...any) pgx.Row {
	return db.querierFor(ctx).QueryRow(ctx, sql, args...)
}

// CopyFrom copies rows into a table. In a message's transaction, source must not execute statements, because they would wait for
// the copy.
func (db *DB) CopyFrom(ctx context.Context, table pgx.Identifier, columns []string, source pgx.CopyFromSource) (int64, error) {
	return db.querierFor(ctx).CopyFrom(ctx, table, columns, source)
}

// SendBatch sends several statements at once. In a message's transaction it reads all results before it returns.
func (db *DB) SendBatch(ctx context.Context, b *pgx.Batch) pgx.BatchResults {
	return db.querierFor(ctx).SendBatch(ctx, b)
}

// Begin begins a transaction, or a savepoint in a message's transaction.
func (db *DB) Begin(ctx context.Context) (pgx.Tx, error) { return db.BeginTx(ctx, pgx.TxOptions{}) }

// BeginTx is Begin with options. In a message's transaction, only IsoLevel and AccessMode count.
func (db *DB) BeginTx(ctx context.Context, options pgx.TxOptions) (_ pgx.Tx, err error) {
	q := db.querierFor(ctx)
	if p, isPooled := q.(pooled); isPooled {
		return p.beginTx(ctx, options)
	}
	j, _ := q.(joined)
	// In pgx, the end of a context does not roll a transaction back.
	j.source.Savepoint, err = j.eventTx.Begin(context.WithoutCancel(ctx),
		sql.TxOptions{Isolation: tables.ParseLevel(string(options.IsoLevel)), ReadOnly: options.AccessMode == pgx.ReadOnly})
	if err != nil {
		return nil, err
	}
	return repositoryTx{j}, nil
}
