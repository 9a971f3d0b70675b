package sqlstore

import (
	"database/sql"

	"github.com/watermill-idempotency/idempotency/internal/database/sqltext"
)

// txOwner implements unjoined.Pool. It recognizes the transactions of every store on one pool.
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
