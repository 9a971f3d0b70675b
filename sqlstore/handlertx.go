package sqlstore

import (
	"context"
	"database/sql"
	"sync"

	"github.com/watermill-idempotency/idempotency/internal/database/handlertx"
)

// handlerTxs maps each running handler's *sql.Tx to the *tx behind it, since a *sql.Tx doesn't
// expose its connection. It's global because stores that share a pool have to recognize each
// other's transactions.
var handlerTxs sync.Map

// OpenRaw implements [handlerctx.LazyTx]. It returns the *sql.Tx that handlers get from the
// middleware.
//
// Only a *sql.DB can create a *sql.Tx, so OpenRaw opens one whose [connector] forwards every
// statement to t. Both start a goroutine, which is why they aren't created until a handler asks.
func (t *tx) OpenRaw() any {
	t.handlerMu.Lock()
	defer t.handlerMu.Unlock()

	if t.handlerTx != nil {
		return t.handlerTx
	}

	// BeginTx can't fail here, because it doesn't reach the server.
	t.handlerDB = sql.OpenDB(connector{store: t.store, eventTx: t})
	t.handlerTx, _ = t.handlerDB.BeginTx(context.Background(), nil)
	handlerTxs.Store(t.handlerTx, t)

	// If endSession has already run, nothing else would close them.
	if t.hasSessionEnded {
		t.closeHandlerTxLocked()
	}
	return t.handlerTx
}

// endSession cuts off the handler's access to the transaction, and closes whatever the handler left
// open.
func (t *tx) endSession() {
	t.End()
	for _, prepared := range t.prepared {
		_ = prepared.Close() // The COMMIT or ROLLBACK that follows reveals a broken connection.
	}

	t.handlerMu.Lock()
	defer t.handlerMu.Unlock()

	t.hasSessionEnded = true
	if t.handlerTx != nil {
		t.closeHandlerTxLocked()
	}
}

func (t *tx) closeHandlerTxLocked() {
	handlerTxs.Delete(t.handlerTx)

	// These calls only stop database/sql's goroutines. They don't reach the server, and Rollback is
	// expected to fail.
	_ = t.handlerTx.Rollback()
	_ = t.handlerDB.Close()
}

// refusingTx is the [driver.Tx] behind a handler's *sql.Tx. Its methods always fail, because only
// the middleware may end the event's transaction.
type refusingTx struct{}

func (refusingTx) Commit() error {
	return handlertx.ErrRefused
}

func (refusingTx) Rollback() error {
	return handlertx.ErrRefused
}
