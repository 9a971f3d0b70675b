package sqlstore

import (
	"cmp"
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

// conn is a [driver.Conn]. Its first statement decides whether all of them go to a message's transaction or to the pool.
type conn struct {
	store      *Store
	openedWith context.Context //nolint:containedctx // Raw has no context of its own.

	eventTx *tx
	source  handlertx.Source

	own *sql.Conn
	// ownTx is open on own. Statements go through it, because own would wait for its end after the driver reports a bad connection.
	ownTx *sql.Tx
	// isHealthy says that database/sql has not discarded this connection.
	isHealthy bool
}

var errOtherEvent = fmt.Errorf("%w: this sql.Conn belongs to another event; get a new one in each handler", idempotency.ErrTxEnded)

// join binds c to the message that ctx belongs to. A connection that is bound stays so, because its user may rely on its session.
func (c *conn) join(ctx context.Context) error {
	if c.source != (handlertx.Source{}) {
		return nil
	}
	eventTx, err := c.store.txOf(ctx)
	switch {
	case c.own == nil && c.eventTx == nil:
		c.eventTx = eventTx
		return err
	case eventTx != nil && c.eventTx != nil && eventTx != c.eventTx:
		_ = handlertx.Report(ctx, errOtherEvent)
		return errOtherEvent
	}
	return nil
}

// txOf returns the transaction of the message that ctx belongs to, or nil if that is not on the store's pool.
func (s *Store) txOf(ctx context.Context) (eventTx *tx, err error) {
	_, _, err = handlerctx.Tx(ctx, func(raw any) bool {
		eventTx = txOwner{s}.find(raw)
		return eventTx != nil
	})
	// The goroutine of a handler that has returned must not write on the pool.
	if errors.Is(err, idempotency.ErrTxEnded) {
		handlerctx.From(ctx).NoteRefusal()
		return nil, err
	}
	return eventTx, nil
}

// run executes a statement where it belongs. execute reports whether it found or changed no row.
func (c *conn) run(ctx context.Context, text string, args []any, execute func(on executor) (isEmpty bool, err error)) error {
	if err := c.join(ctx); err != nil {
		return err
	}
	if c.eventTx != nil {
		return c.eventTx.Run(ctx, c.source, text, args, func() (bool, error) { return execute(c.eventTx.conn.Conn) })
	}
	c.notePooled(ctx, text)
	if c.ownTx != nil {
		_, err := execute(c.ownTx)
		return err
	}
	return c.onPool(ctx, func(on *sql.Conn) error {
		_, err := execute(on)
		return err
	})
}

// onPool uses a connection of the pool. After a restart of the server, all idle ones may be dead. The pool itself would open a
// new one after two tries, but offers no way to ask for that.
func (c *conn) onPool(ctx context.Context, use func(on *sql.Conn) error) (err error) {
	if c.own != nil {
		return use(c.own)
	}
	for range c.store.db.Stats().Idle + 1 {
		if c.own, err = c.store.db.Conn(ctx); err != nil {
			return err
		}
		if err = use(c.own); !errors.Is(err, driver.ErrBadConn) {
			break
		}
		_ = c.Close()
	}
	return err
}

// notePooled lets the middleware report a handler's statement on the pool. Those of a transaction often have no context of their own.
func (c *conn) notePooled(ctx context.Context, text string) (isInHandler bool) {
	handler := cmp.Or(handlerctx.From(ctx), handlerctx.From(c.openedWith)) //nolint:contextcheck // It only reads a value.
	return unjoined.Note(handler, txOwner{c.store}, text)
}

// txOwner is an [unjoined.Pool].
type txOwner struct{ store *Store }

func (o txOwner) Syntax() sqltext.Syntax { return o.store.levels.Syntax }
func (o txOwner) Owns(raw any) bool      { return o.find(raw) != nil }

func (o txOwner) find(raw any) *tx {
	if handlerTx, ok := raw.(*sql.Tx); ok {
		raw, _ = handlerTxs.Load(handlerTx)
	}
	if eventTx, ok := raw.(*tx); ok && eventTx.store.db == o.store.db {
		return eventTx
	}
	return nil
}

// ExecContext implements [driver.ExecerContext].
func (c *conn) ExecContext(ctx context.Context, text string, args []driver.NamedValue) (driver.Result, error) {
	return (&statement{conn: c, text: text}).ExecContext(ctx, args)
}

// QueryContext implements [driver.QueryerContext].
func (c *conn) QueryContext(ctx context.Context, text string, args []driver.NamedValue) (driver.Rows, error) {
	return (&statement{conn: c, text: text}).QueryContext(ctx, args)
}

// BeginTx implements [driver.ConnBeginTx].
func (c *conn) BeginTx(ctx context.Context, o driver.TxOptions) (driver.Tx, error) {
	if c.source.IsDirect {
		return refused{}, nil
	}
	if err := c.join(ctx); err != nil {
		return nil, err
	}
	options := sql.TxOptions{Isolation: sql.IsolationLevel(o.Isolation), ReadOnly: o.ReadOnly}
	if c.eventTx == nil {
		return c.beginOnPool(ctx, options)
	}
	s, err := c.eventTx.Begin(ctx, options)
	if err != nil {
		return nil, err
	}
	outer := c.source
	c.source.Savepoint = s
	return savepoint{s, c, outer}, nil
}

func (c *conn) beginOnPool(ctx context.Context, options sql.TxOptions) (driver.Tx, error) {
	isInHandler := c.notePooled(ctx, "begin")
	err := c.onPool(ctx, func(on *sql.Conn) (err error) {
		c.ownTx, err = on.BeginTx(ctx, &options)
		return err
	})
	if err != nil {
		return nil, err
	}
	t := poolTx{tx: c.ownTx, conn: c}
	if !isInHandler && !options.ReadOnly {
		t.noteEnd = unjoined.NoteTx(ctx)
	}
	return t, nil
}

// Begin implements [driver.Conn].
func (c *conn) Begin() (driver.Tx, error) {
	return c.BeginTx(context.Background(), driver.TxOptions{})
}

// refused is what a handler's Commit and Rollback lead to.
type refused struct{}

func (refused) Commit() error   { return handlertx.ErrRefused }
func (refused) Rollback() error { return handlertx.ErrRefused }

// poolTx is a [driver.Tx] outside of a message's transaction.
type poolTx struct {
	tx   *sql.Tx
	conn *conn
	// noteEnd is nil unless other middleware may keep the transaction open around a handler.
	noteEnd func()
}

func (t poolTx) Commit() error {
	t.end()
	return t.tx.Commit()
}

func (t poolTx) Rollback() error {
	t.end()
	return t.tx.Rollback()
}

func (t poolTx) end() {
	t.conn.ownTx = nil
	if t.noteEnd != nil {
		t.noteEnd()
	}
}

// savepoint is a [driver.Tx] in a message's transaction.
type savepoint struct {
	*handlertx.Savepoint
	conn  *conn
	outer handlertx.Source
}

func (s savepoint) Commit() error {
	s.conn.source = s.outer
	return s.Savepoint.Commit()
}

func (s savepoint) Rollback() error {
	s.conn.source = s.outer
	return s.Savepoint.Rollback()
}

// Raw calls use with the connection of the pool's driver. [sql.Conn.Raw] can only show c itself.
func (c *conn) Raw(use func(driverConn any) error) (err error) {
	if err := c.join(c.openedWith); err != nil {
		return err
	}
	if c.eventTx != nil {
		// The text stands for the worst that use may do: read, write and end the transaction.
		return c.eventTx.Run(c.openedWith, c.source, "call; end", nil, func() (bool, error) { return false, c.eventTx.conn.Raw(use) })
	}
	if c.own == nil {
		// The context of Conn bounds the wait for the pool, unless the caller is done with it.
		ctx := c.openedWith
		if ctx.Err() != nil {
			ctx = context.WithoutCancel(ctx)
		}
		if c.own, err = c.store.db.Conn(ctx); err != nil {
			return err
		}
	}
	return c.own.Raw(use)
}

// Pool returns the store's pool. Package outbox needs it to wait for SQLite's write lock in the same queue as events.
func (c *conn) Pool() *sql.DB { return c.store.db }

// Ping implements [driver.Pinger]. It takes no second connection, which the pool may not have.
func (c *conn) Ping(ctx context.Context) error {
	if c.join(ctx) == nil && c.eventTx != nil {
		return c.eventTx.Do(ctx, func() error { return c.eventTx.conn.PingContext(ctx) })
	}
	if c.own != nil {
		return c.own.PingContext(ctx)
	}
	return c.store.db.PingContext(ctx)
}

// CheckNamedValue implements [driver.NamedValueChecker]. The pool's driver converts values.
func (c *conn) CheckNamedValue(*driver.NamedValue) error { return nil }

// ResetSession implements [driver.SessionResetter]. Without it, a cancelled transaction would cost the pool its connection.
func (c *conn) ResetSession(context.Context) error { return nil }

// IsValid implements [driver.Validator]. It keeps database/sql from using conn again, for another context. database/sql does not
// call it for a connection that it discards.
func (c *conn) IsValid() bool {
	c.isHealthy = true
	return false
}

// Close implements [driver.Conn]. A connection that was discarded may be in a transaction, so the pool must not keep it.
func (c *conn) Close() error {
	if c.own != nil {
		if !c.isHealthy {
			_ = c.own.Raw(func(any) error { return driver.ErrBadConn })
		}
		// The only error says that the connection is closed already.
		_ = c.own.Close()
	}
	return nil
}
