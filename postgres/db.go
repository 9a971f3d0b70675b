package postgres

import (
	"context"
	"errors"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
	"github.com/watermill-idempotency/idempotency/internal/database/handlertx"
	"github.com/watermill-idempotency/idempotency/internal/database/sqltext"
	"github.com/watermill-idempotency/idempotency/internal/database/unjoined"
)

// Pool is the interface for your repositories to accept instead of *pgxpool.Pool. Both
// *pgxpool.Pool and [DB] implement it, so the same repository works inside and outside protected
// handlers. You can also pass a Pool to sqlc-generated code, pgx.BeginFunc and pgx.BeginTxFunc.
//
// There's no Acquire method, because a second connection can't join the handler's transaction. Use
// the real pool for Acquire, Ping and Close.
type Pool interface {
	Exec(ctx context.Context, sql string, args ...any) (pgconn.CommandTag, error)
	Query(ctx context.Context, sql string, args ...any) (pgx.Rows, error)
	QueryRow(ctx context.Context, sql string, args ...any) pgx.Row
	CopyFrom(ctx context.Context, table pgx.Identifier, columns []string, source pgx.CopyFromSource) (int64, error)
	SendBatch(ctx context.Context, b *pgx.Batch) pgx.BatchResults
	Begin(ctx context.Context) (pgx.Tx, error)
	BeginTx(ctx context.Context, options pgx.TxOptions) (pgx.Tx, error)
}

var (
	_ Pool = (*pgxpool.Pool)(nil)
	_ Pool = (*DB)(nil)
)

// DB is a replacement for your pool that runs statements in the handler's transaction. It
// implements [Pool] and is safe for concurrent use.
//
// When you pass a protected handler's context, statements join the event's transaction, and Begin
// creates a savepoint at the event's isolation level (see [WithIsolation]). Savepoints share their
// locks, so don't run them in parallel. Once the handler has returned, statements that use its
// context wait for the event's transaction to end. They run on the pool after a commit, and fail
// with [idempotency.ErrTxEnded] otherwise.
//
// With any other context, DB uses the pool. Inside a handler, a retry would repeat such a write, so
// DB refuses it and the attempt fails. It can't recognize one that comes from another goroutine. It
// also refuses a write with the context of a handler whose store is on another pool. To bypass the
// transaction on purpose, use the real pool or set [idempotency.WithUnprotectedWrites].
//
// If DB refuses a statement or transaction, the attempt fails even if the handler swallows the
// error. The manual and the package comment list the other [differences from a pool].
//
// [differences from a pool]: https://github.com/watermill-idempotency/idempotency/blob/main/docs/guides/one-transaction.md#differences-from-a-pool
type DB struct {
	pool *pgxpool.Pool
}

// DB returns a replacement for the pool that runs statements in the handler's transaction. Pass it
// to your repositories:
//
//	labels := sqlc.New(store.DB())
func (s *Store) DB() *DB {
	return &DB{pool: s.pool}
}

// Exec executes a statement.
func (db *DB) Exec(ctx context.Context, sql string, args ...any) (pgconn.CommandTag, error) {
	to, joined := db.targetFor(ctx)
	defer joined.Leave()

	return to.Exec(ctx, sql, args...)
}

// Query executes a query that returns rows. In a handler's transaction, it reads all the rows into
// memory before returning.
func (db *DB) Query(ctx context.Context, sql string, args ...any) (pgx.Rows, error) {
	to, joined := db.targetFor(ctx)
	defer joined.Leave()

	return to.Query(ctx, sql, args...) //nolint:sqlclosecheck // The caller closes the rows.
}

// QueryRow executes a query that's expected to return at most one row.
func (db *DB) QueryRow(ctx context.Context, sql string, args ...any) pgx.Row {
	to, joined := db.targetFor(ctx)
	defer joined.Leave()

	return to.QueryRow(ctx, sql, args...)
}

// CopyFrom bulk-inserts rows into a table. In a handler's transaction, source must not run
// statements of its own, because they would block waiting for the copy to finish. If source fails
// there, the returned error wraps the source's, so it can report an outage with
// [idempotency.Unavailable].
func (db *DB) CopyFrom(
	ctx context.Context,
	table pgx.Identifier,
	columns []string,
	source pgx.CopyFromSource,
) (int64, error) {
	to, joined := db.targetFor(ctx)
	defer joined.Leave()

	return to.CopyFrom(ctx, table, columns, source)
}

// SendBatch sends several statements at once. In a handler's transaction, it reads all the results
// before returning.
func (db *DB) SendBatch(ctx context.Context, b *pgx.Batch) pgx.BatchResults {
	to, joined := db.targetFor(ctx)
	defer joined.Leave()

	return to.SendBatch(ctx, b)
}

// Begin starts a transaction, or creates a savepoint if ctx already carries a handler's
// transaction.
func (db *DB) Begin(ctx context.Context) (pgx.Tx, error) {
	return db.BeginTx(ctx, pgx.TxOptions{})
}

// BeginTx is like [DB.Begin], but takes options. In a handler's transaction, it ignores all of them
// except IsoLevel and AccessMode.
func (db *DB) BeginTx(ctx context.Context, options pgx.TxOptions) (pgx.Tx, error) {
	to, joined := db.targetFor(ctx)
	defer joined.Leave()

	return to.beginTx(ctx, options)
}

// querier is the set of methods for running statements that pools and transactions have in common.
type querier interface {
	Exec(ctx context.Context, sql string, args ...any) (pgconn.CommandTag, error)
	Query(ctx context.Context, sql string, args ...any) (pgx.Rows, error)
	QueryRow(ctx context.Context, sql string, args ...any) pgx.Row
	CopyFrom(ctx context.Context, table pgx.Identifier, columns []string, source pgx.CopyFromSource) (int64, error)
	SendBatch(ctx context.Context, b *pgx.Batch) pgx.BatchResults
}

// target is where [DB] sends a call: a [joinedTx] or a [watchedPool].
type target interface {
	querier
	beginTx(ctx context.Context, options pgx.TxOptions) (pgx.Tx, error)
}

// targetFor returns the event's transaction if ctx carries one from db's pool, and the pool
// otherwise. Call Leave on joined, which may be nil, when the call is over.
func (db *DB) targetFor(ctx context.Context) (_ target, joined *handlerctx.Context) {
	joined, err := handlerctx.JoinTx(ctx, txOwner{pool: db.pool}.Owns)
	if errors.Is(err, idempotency.ErrTxEnded) {
		unjoined.ReportLate(handlerctx.From(ctx), err)
	}
	if err != nil {
		return endedTx(err), nil
	}
	if joined == nil {
		return watchPool(db.pool), nil
	}

	// Owns has already checked the type. Unlike direct, the result leaves
	// [handlertx.Source.IsDirect] unset, because code that uses DB doesn't know that it's in the
	// event's transaction.
	direct, _ := joined.Tx.(handlerTx)
	return joinedTx{Tx: direct.Tx, eventTx: direct.eventTx}, joined
}

// endedTx returns a transaction that fails every statement with err, and so needs no connection.
// The statements still pass through an EventTx so that [handlertx.WatchJoining] sees them.
func endedTx(err error) joinedTx {
	event := &handlertx.EventTx{Session: handlertx.EndedSession(err)}
	return joinedTx{eventTx: &tx{EventTx: event}}
}

// txOwner implements [unjoined.Pool]. It recognizes the transactions of every store on one pool.
type txOwner struct {
	pool *pgxpool.Pool
}

func (txOwner) Syntax() sqltext.Syntax {
	return sqltext.PostgreSQL
}

func (o txOwner) Owns(raw any) bool {
	direct, ok := raw.(handlerTx)
	return ok && direct.eventTx.store.pool == o.pool
}
