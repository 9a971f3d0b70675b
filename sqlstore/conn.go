package sqlstore

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
	"github.com/watermill-idempotency/idempotency/internal/database/handlertx"
	"github.com/watermill-idempotency/idempotency/internal/database/sqltext"
	"github.com/watermill-idempotency/idempotency/internal/database/unjoined"
)

var errOtherEvent = fmt.Errorf("%w: this sql.Conn belongs to another event; "+
	"get a new Conn each time the handler runs",
	idempotency.ErrTxEnded)

// conn is a [driver.Conn] that forwards statements instead of talking to a server. The context of
// its first statement binds it to either an event's transaction or a connection from the real pool.
// It then stays bound, because the user of a *sql.Conn may rely on session state.
type conn struct {
	store      *Store
	connectCtx context.Context //nolint:containedctx // Raw has no context of its own.

	// eventTx is set if conn is bound to an event, and source tells that event where the statements
	// come from.
	eventTx *tx
	source  handlertx.Source

	// poolConn is set if conn is bound to the pool.
	poolConn *sql.Conn

	// poolTx is the transaction that's open on poolConn, if any. Statements must go through it,
	// because if the driver reported a bad connection, poolConn would block until the transaction
	// ended.
	poolTx *sql.Tx

	// isHealthy is set if database/sql finished with conn normally rather than discarding it. See
	// [conn.IsValid].
	isHealthy bool
}

var (
	_ driver.ConnBeginTx       = (*conn)(nil)
	_ driver.ExecerContext     = (*conn)(nil)
	_ driver.NamedValueChecker = (*conn)(nil)
	_ driver.Pinger            = (*conn)(nil)
	_ driver.QueryerContext    = (*conn)(nil)
	_ driver.SessionResetter   = (*conn)(nil)
	_ driver.Validator         = (*conn)(nil)
)

// ExecContext implements [driver.ExecerContext].
func (c *conn) ExecContext(ctx context.Context, text string, args []driver.NamedValue) (driver.Result, error) {
	stmt := &statement{conn: c, text: text}
	return stmt.ExecContext(ctx, args)
}

// QueryContext implements [driver.QueryerContext].
func (c *conn) QueryContext(ctx context.Context, text string, args []driver.NamedValue) (driver.Rows, error) {
	stmt := &statement{conn: c, text: text}
	return stmt.QueryContext(ctx, args)
}

// BeginTx implements [driver.ConnBeginTx].
func (c *conn) BeginTx(ctx context.Context, options driver.TxOptions) (driver.Tx, error) {
	// This call comes from OpenRaw, and the event's transaction has already begun.
	if c.source.IsDirect {
		return refusingTx{eventTx: c.eventTx}, nil
	}

	joined, err := c.join(ctx)
	if err != nil {
		return nil, err
	}
	defer joined.Leave()

	sqlOptions := sql.TxOptions{Isolation: sql.IsolationLevel(options.Isolation), ReadOnly: options.ReadOnly}
	if c.eventTx == nil {
		return c.beginOnPool(ctx, sqlOptions)
	}
	return c.beginSavepoint(ctx, sqlOptions)
}

// Begin implements [driver.Conn].
func (c *conn) Begin() (driver.Tx, error) {
	return c.BeginTx(context.Background(), driver.TxOptions{})
}

// Raw calls use with the real driver's connection. [sql.Conn.Raw] yields only c itself, so users
// and package drivers find this method with a type assertion.
func (c *conn) Raw(use func(driverConn any) error) error {
	joined, err := c.join(c.connectCtx)
	if err != nil {
		return err
	}
	defer joined.Leave()

	if c.eventTx == nil {
		return c.rawOnPool(use)
	}
	return c.eventTx.Run(c.connectCtx, c.source, sqltext.Unknown, nil, func() error {
		return c.eventTx.conn.Raw(use)
	})
}

// Pool returns the real pool. Package outbox needs it to wait for SQLite's write lock in the same
// queue as events, and reaches it through a type assertion in package drivers.
func (c *conn) Pool() *sql.DB {
	return c.store.db
}

// Ping implements [driver.Pinger]. It uses the connection that c is bound to if it can, since the
// pool may not have another one free.
func (c *conn) Ping(ctx context.Context) error {
	// A ping writes nothing, so it's safe to fall back to the pool if joining fails.
	joined, joinErr := c.join(ctx)
	defer joined.Leave()

	switch {
	case joinErr == nil && c.eventTx != nil:
		return c.eventTx.Do(ctx, func() error { return c.eventTx.conn.PingContext(ctx) })
	case c.poolConn != nil:
		return c.poolConn.PingContext(ctx)
	default:
		return c.store.db.PingContext(ctx)
	}
}

// CheckNamedValue implements [driver.NamedValueChecker]. It accepts every value, and leaves
// conversion to the real driver.
func (c *conn) CheckNamedValue(*driver.NamedValue) error {
	return nil
}

// ResetSession implements [driver.SessionResetter]. Without this method, database/sql would discard
// the connection whenever a transaction's context was canceled.
func (c *conn) ResetSession(context.Context) error {
	return nil
}

// IsValid implements [driver.Validator]. It always returns false, so that database/sql closes c
// instead of reusing it for a caller with a different context.
//
// database/sql skips this call when it discards a bad connection, so the call also tells
// [conn.Close] that the real connection is safe to reuse.
func (c *conn) IsValid() bool {
	c.isHealthy = true
	return false
}

// Close implements [driver.Conn].
func (c *conn) Close() error {
	c.releasePoolConn()
	return nil
}

// run executes a statement in the event's transaction or on the pool, whichever c is bound to.
func (c *conn) run(ctx context.Context, text string, args []any, execute executeFunc) error {
	joined, err := c.join(ctx)
	if err != nil {
		return err
	}
	defer joined.Leave()

	if c.eventTx == nil {
		return c.runOnPool(ctx, text, execute)
	}
	return c.runInEvent(ctx, text, args, execute)
}

func (c *conn) runInEvent(ctx context.Context, text string, args []any, execute executeFunc) error {
	return c.eventTx.Run(ctx, c.source, text, args, func() error {
		return execute(c.eventTx.conn.Conn)
	})
}

// join binds c to the event's transaction that ctx carries, if there is one and c isn't bound yet.
// Call Leave on joined, which may be nil, when the call is over.
func (c *conn) join(ctx context.Context) (joined *handlerctx.Context, err error) {
	// A statement on a *sql.Tx belongs to that transaction, whatever its context.
	if c.source.IsDirect || c.source.Savepoint != nil {
		return nil, nil
	}

	owner := txOwner{store: c.store}
	isBound := c.poolConn != nil || c.eventTx != nil
	if isBound {
		return nil, c.rejectOtherEvent(ctx, owner)
	}

	joined, err = handlerctx.JoinTx(ctx, owner.Owns)
	if errors.Is(err, idempotency.ErrTxEnded) {
		unjoined.ReportLate(handlerctx.From(ctx), err)
	}
	if joined != nil {
		c.eventTx = owner.find(joined.Tx)
	}
	return joined, err
}

// rejectOtherEvent reports and returns an error if c is bound to one event and ctx carries another.
func (c *conn) rejectOtherEvent(ctx context.Context, owner txOwner) error {
	// Tx fails only if ctx has no running handler, which doesn't change what c is bound to.
	raw, isOwn, _ := handlerctx.Tx(ctx, owner.Owns)
	isOtherEvent := isOwn && c.eventTx != nil && owner.find(raw) != c.eventTx
	if !isOtherEvent {
		return nil
	}

	handlertx.ReportForeignTx(ctx, errOtherEvent)
	return errOtherEvent
}
