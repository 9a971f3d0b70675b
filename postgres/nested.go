package postgres

import (
	"context"
	"crypto/rand"

	"github.com/jackc/pgx/v5"
)

// nestedTx is the savepoint that pgx creates when a handler calls Begin on a transaction.
type nestedTx struct {
	joinedTx

	// alias stands in for the savepoint's name, which the EventTx needs but pgx doesn't reveal.
	// It's never sent to the server.
	alias string
}

// Begin implements [pgx.Tx] by creating a savepoint.
func (j joinedTx) Begin(ctx context.Context) (pgx.Tx, error) {
	alias := "s" + rand.Text()

	var savepoint pgx.Tx
	err := j.run(ctx, "savepoint "+alias, func() (err error) {
		savepoint, err = j.Tx.Begin(ctx)
		return err
	})
	if err != nil {
		return nil, err
	}

	inSavepoint := j
	inSavepoint.Tx = savepoint
	return nestedTx{joinedTx: inSavepoint, alias: alias}, nil
}

// Commit releases the savepoint, even if ctx is canceled. Otherwise, it would
// report a failure although the savepoint's writes still commit with the event.
func (n nestedTx) Commit(ctx context.Context) error {
	ctx = context.WithoutCancel(ctx)
	return n.run(ctx, "release "+n.alias, func() error { return n.Tx.Commit(ctx) })
}

// Rollback rolls back the savepoint, even if ctx is canceled. Otherwise, the
// event would commit the writes that the caller meant to undo.
func (n nestedTx) Rollback(ctx context.Context) error {
	ctx = context.WithoutCancel(ctx)
	return n.run(ctx, "rollback to "+n.alias, func() error { return n.Tx.Rollback(ctx) })
}
