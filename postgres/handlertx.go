package postgres

import (
	"context"

	"github.com/watermill-idempotency/idempotency/internal/database/handlertx"
)

// handlerTx is the [pgx.Tx] that handlers get from the middleware. They can use it for anything
// except ending the event's transaction.
type handlerTx struct {
	joinedTx
}

// String returns the name that users know the type by, for use in error messages.
func (handlerTx) String() string {
	return "pgx.Tx"
}

// Commit always fails, because only the middleware may end the transaction.
func (handlerTx) Commit(context.Context) error {
	return handlertx.ErrRefused
}

// Rollback always fails, because only the middleware may end the transaction.
func (handlerTx) Rollback(context.Context) error {
	return handlertx.ErrRefused
}
