package postgres

import (
	"context"
	"crypto/rand"
	"database/sql"
	"errors"
	"strings"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/watermill-idempotency/idempotency/internal/database/handlertx"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
)

// handlerTx is the [pgx.Tx] that handlers get.
type handlerTx struct{ joined }

// String returns the type's name as users know it.
func (handlerTx) String() string { return "pgx.Tx" }

// Commit is refused.
func (handlerTx) Commit(context.Context) error { return handlertx.ErrRefused }

// Rollback is refused.
func (handlerTx) Rollback(context.Context) error { return handlertx.ErrRefused }

// repositoryTx is the [pgx.Tx] that [DB.BeginTx] returns in a handler. It ends with the errors of a transaction of the pool.
type repositoryTx struct{ joined }

//nolint:contextcheck // A savepoint ends even if the context has ended.
func (r repositoryTx) Commit(context.Context) error { return asPool(r.source.Savepoint.Commit()) }

//nolint:contextcheck // A savepoint ends even if the context has ended.
func (r repositoryTx) Rollback(context.Context) error { return asPool(r.source.Savepoint.Rollback()) }

func asPool(err error) error {
	switch {
	case errors.Is(err, sql.ErrTxDone):
		return pgx.ErrTxClosed
	case sqlstate.Of(err) == sqlstate.InFailedTransaction:
		return pgx.ErrTxCommitRollback
	}
	return err
}

// joined is a message's transaction or a savepoint in it. A savepoint ends even if its context has ended: the message's
// transaction goes on, and would commit what the savepoint should undo.
type joined struct {
	pgx.Tx
	eventTx *tx
	source  handlertx.Source
	// name stands for the name of the savepoint, which pgx does not show.
	name string
}

func (j joined) run(ctx context.Context, text string, execute func() error) error {
	err := j.eventTx.Run(ctx, j.source, text, nil, func() (bool, error) {
		err := execute()
		// The session doesn't import pgx, and must know that a deferred Rollback after Commit is harmless.
		if errors.Is(err, pgx.ErrTxClosed) {
			return false, sql.ErrTxDone
		}
		return false, err
	})
	if errors.Is(err, sql.ErrTxDone) {
		return pgx.ErrTxClosed
	}
	return err
}

func (j joined) Conn() *pgx.Conn {
	j.eventTx.Expose()
	return j.Tx.Conn()
}

func (j joined) LargeObjects() pgx.LargeObjects {
	j.eventTx.Expose()
	return j.Tx.LargeObjects()
}

func (j joined) Begin(ctx context.Context) (savepoint pgx.Tx, err error) {
	name := "s" + rand.Text()
	err = j.run(ctx, "savepoint "+name, func() error {
		savepoint, err = j.Tx.Begin(ctx)
		return err
	})
	if err != nil {
		return nil, err
	}
	return joined{savepoint, j.eventTx, j.source, name}, nil
}

func (j joined) Commit(ctx context.Context) error {
	ctx = context.WithoutCancel(ctx)
	return j.run(ctx, "release "+j.name, func() error { return j.Tx.Commit(ctx) })
}

func (j joined) Rollback(ctx context.Context) error {
	ctx = context.WithoutCancel(ctx)
	return j.run(ctx, "rollback to "+j.name, func() error { return j.Tx.Rollback(ctx) })
}

func (j joined) Exec(ctx context.Context, sql string, args ...any) (tag pgconn.CommandTag, err error) {
	err = j.run(ctx, sql, func() error {
		tag, err = j.Tx.Exec(ctx, sql, args...)
		return err
	})
	return tag, err
}

func (j joined) Query(ctx context.Context, sql string, args ...any) (pgx.Rows, error) {
	read := &readRows{}
	read.err = j.run(ctx, sql, func() error {
		rows, err := j.Tx.Query(ctx, sql, args...)
		if err != nil {
			return err
		}
		read = readAll(j.eventTx.Event, rows)
		return read.err
	})
	return read, read.err
}

func (j joined) QueryRow(ctx context.Context, sql string, args ...any) pgx.Row {
	// Scan returns the error.
	rows, _ := j.Query(ctx, sql, args...)
	return readRow{rows}
}

func (j joined) CopyFrom(ctx context.Context, table pgx.Identifier, columns []string, source pgx.CopyFromSource) (n int64, err error) {
	err = j.run(ctx, "copy", func() error {
		n, err = j.Tx.CopyFrom(ctx, table, columns, source)
		return err
	})
	return n, err
}

func (j joined) SendBatch(ctx context.Context, batch *pgx.Batch) (results pgx.BatchResults) {
	err := j.run(ctx, textOf(batch), func() (err error) {
		results, err = readBatch(ctx, j.eventTx.Event, j.Tx, batch)
		return err
	})
	if results == nil {
		return pgx.FailedBatchResults(batch, err)
	}
	return results
}

func (j joined) Prepare(ctx context.Context, name, sql string) (statement *pgconn.StatementDescription, err error) {
	err = j.eventTx.Do(ctx, func() error {
		if err = j.eventTx.ReleaseSpare(ctx); err == nil {
			statement, err = j.Tx.Prepare(ctx, name, sql)
		}
		return err
	})
	return statement, err
}

func textOf(batch *pgx.Batch) string {
	texts := make([]string, batch.Len())
	for i, query := range batch.QueuedQueries {
		texts[i] = query.SQL
	}
	return strings.Join(texts, "\n;")
}
