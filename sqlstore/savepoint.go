package sqlstore

import (
	"context"
	"database/sql"
	"database/sql/driver"

	"github.com/watermill-idempotency/idempotency/internal/database/handlertx"
)

// repositoryTx is the [driver.Tx] behind a transaction that a handler begins on [Store.DB]. It's a
// savepoint in the event's transaction, but looks like a real transaction to a repository that was
// written for a pool.
type repositoryTx struct {
	savepoint *handlertx.Savepoint
	conn      *conn

	// outerSource is restored as the connection's source when the savepoint ends.
	outerSource handlertx.Source
}

// beginSavepoint creates a savepoint, and attributes c's statements to it until it ends.
func (c *conn) beginSavepoint(ctx context.Context, options sql.TxOptions) (driver.Tx, error) {
	savepoint, err := c.eventTx.Begin(ctx, options)
	if err != nil {
		return nil, err
	}

	c.eventTx.hasSQLTx.Store(true)

	outerSource := c.source
	c.source.Savepoint = savepoint
	return repositoryTx{savepoint: savepoint, conn: c, outerSource: outerSource}, nil
}

// Commit implements [driver.Tx].
func (r repositoryTx) Commit() error {
	r.conn.source = r.outerSource
	return r.savepoint.Commit()
}

// Rollback implements [driver.Tx].
func (r repositoryTx) Rollback() error {
	r.conn.source = r.outerSource
	return r.savepoint.Rollback()
}
