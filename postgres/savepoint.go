package postgres

import (
	"context"
	"database/sql"
	"errors"

	"github.com/jackc/pgx/v5"

	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// repositoryTx is the [pgx.Tx] that [DB.BeginTx] returns inside a handler. It's a savepoint in the
// event's transaction, but looks like a real transaction to a repository that was written for a
// pool.
type repositoryTx struct {
	joinedTx
}

// beginTx implements [target].
func (j joinedTx) beginTx(ctx context.Context, options pgx.TxOptions) (pgx.Tx, error) {
	sqlOptions := sql.TxOptions{
		Isolation: tables.ParseLevel(string(options.IsoLevel)),
		ReadOnly:  options.AccessMode == pgx.ReadOnly,
	}

	// Unlike database/sql, pgx doesn't roll a transaction back when its context is canceled.
	savepoint, err := j.eventTx.Begin(context.WithoutCancel(ctx), sqlOptions)
	if err != nil {
		return nil, err
	}

	inSavepoint := j
	inSavepoint.source.Savepoint = savepoint
	return repositoryTx{joinedTx: inSavepoint}, nil
}

// Commit implements [pgx.Tx].
//
//nolint:contextcheck // The savepoint must end even if the context is canceled.
func (r repositoryTx) Commit(context.Context) error {
	return toPgxError(r.source.Savepoint.Commit())
}

// Rollback implements [pgx.Tx].
//
//nolint:contextcheck // The savepoint must end even if the context is canceled.
func (r repositoryTx) Rollback(context.Context) error {
	return toPgxError(r.source.Savepoint.Rollback())
}

// toPgxError converts an error from ending a savepoint into the one that pgx would return for a
// real transaction.
func toPgxError(err error) error {
	switch {
	case errors.Is(err, sql.ErrTxDone):
		return pgx.ErrTxClosed
	case sqlstate.Of(err) == sqlstate.InFailedTransaction:
		return pgx.ErrTxCommitRollback
	default:
		return err
	}
}
