package sqlstore

import (
	"context"
	"database/sql"
	"errors"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
	"github.com/watermill-idempotency/idempotency/internal/database/sqltext"
	"github.com/watermill-idempotency/idempotency/internal/database/unjoined"
)

// txFromContext returns the event's transaction if ctx carries one from the store's pool, and nil
// otherwise. If ctx's handler has already returned, it reports the late use and fails with
// [idempotency.ErrTxEnded].
func (s *Store) txFromContext(ctx context.Context) (*tx, error) {
	owner := txOwner{store: s}

	// Tx would return the raw value, so keep the *tx that the callback finds behind it instead.
	var eventTx *tx
	_, _, err := handlerctx.Tx(ctx, func(raw any) bool {
		eventTx = owner.find(raw)
		return eventTx != nil
	})
	if errors.Is(err, idempotency.ErrTxEnded) {
		// A goroutine that has outlived its handler must not fall back to writing on the pool.
		unjoined.ReportLate(handlerctx.From(ctx), err)
		return nil, err
	}

	// Any other error means that ctx doesn't belong to a handler, and leaves eventTx nil.
	return eventTx, nil
}

// txOwner implements [unjoined.Pool]. It recognizes the transactions of every store on one pool.
type txOwner struct {
	store *Store
}

func (o txOwner) Syntax() sqltext.Syntax {
	return o.store.parts.Levels.Syntax
}

func (o txOwner) Owns(raw any) bool {
	return o.find(raw) != nil
}

// find returns the event's transaction for raw, which can be a *tx or a handler's *sql.Tx. It
// returns nil if raw is anything else, or comes from another pool.
func (o txOwner) find(raw any) *tx {
	candidate := raw
	if handlerTx, ok := raw.(*sql.Tx); ok {
		candidate, _ = handlerTxs.Load(handlerTx)
	}

	eventTx, ok := candidate.(*tx)
	if !ok || eventTx.store.db != o.store.db {
		return nil
	}
	return eventTx
}
