package sqlstore

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"

	"github.com/watermill-idempotency/idempotency/internal/database/unjoined"
)

// When a context doesn't carry an event's transaction, a conn falls back to the real pool. It lets
// package unjoined stop two mistakes there:
//
//   - A handler writes outside the event's transaction, so a retry would repeat the write.
//   - Other middleware keeps its own transaction open around the handler. That transaction would
//     commit after the claim, so a crash in between would lose its writes.

func (c *conn) runOnPool(ctx context.Context, text string, execute executeFunc) error {
	if err := unjoined.AdmitStatement(unjoined.ContextOf(ctx, c.connectCtx), txOwner{store: c.store}, text); err != nil {
		return err
	}

	if c.poolTx != nil {
		return execute(c.poolTx)
	}
	return c.withPoolConn(ctx, func(poolConn *sql.Conn) error {
		return execute(poolConn)
	})
}

func (c *conn) beginOnPool(ctx context.Context, options sql.TxOptions) (driver.Tx, error) {
	err := c.withPoolConn(ctx, func(poolConn *sql.Conn) (err error) {
		c.poolTx, err = poolConn.BeginTx(ctx, &options)
		return err
	})
	if err != nil {
		return nil, err
	}

	t := pooledTx{inner: c.poolTx, conn: c}
	if !options.ReadOnly && !unjoined.IsInHandler(ctx) {
		t.noteEnd = unjoined.NoteTx(ctx)
	}
	return t, nil
}

func (c *conn) rawOnPool(use func(driverConn any) error) error {
	if c.poolConn != nil {
		return c.poolConn.Raw(use)
	}

	// The context that was passed to DB.Conn limits the wait for a connection, unless the caller
	// has already finished with that context.
	ctx := c.connectCtx
	if ctx.Err() != nil {
		ctx = context.WithoutCancel(ctx)
	}

	poolConn, err := c.store.db.Conn(ctx)
	if err != nil {
		return err
	}
	c.poolConn = poolConn
	return poolConn.Raw(use)
}

// withPoolConn calls use with c's real connection, first taking one from the pool if necessary.
func (c *conn) withPoolConn(ctx context.Context, use func(poolConn *sql.Conn) error) error {
	if c.poolConn != nil {
		return use(c.poolConn)
	}

	// After a server restart, every idle connection may be dead. For its own statements, the pool
	// opens a new connection after two failures, but there's no way to ask it for one. So allow
	// enough tries to use up the idle connections.
	maxTries := c.store.db.Stats().Idle + 1

	var err error
	for range maxTries {
		c.poolConn, err = c.store.db.Conn(ctx)
		if err != nil {
			return err
		}

		err = use(c.poolConn)
		if !errors.Is(err, driver.ErrBadConn) {
			return err
		}
		c.releasePoolConn()
	}
	return err
}

// releasePoolConn gives c's real connection back to the pool, if it has one. It leaves c.poolConn
// set, so c stays bound to the pool and any later statement fails with [sql.ErrConnDone].
func (c *conn) releasePoolConn() {
	if c.poolConn == nil {
		return
	}

	// A discarded connection may still be in a transaction, so it must not be reused. Returning
	// ErrBadConn from Raw makes the pool close it.
	if !c.isHealthy {
		_ = c.poolConn.Raw(func(any) error { return driver.ErrBadConn })
	}
	_ = c.poolConn.Close() // This fails only if the connection is already closed.
}

// pooledTx implements [driver.Tx] for a real transaction on the pool.
type pooledTx struct {
	inner *sql.Tx
	conn  *conn

	// noteEnd is set if other middleware began the transaction for a message, and may keep it open
	// around the handler.
	noteEnd func()
}

func (t pooledTx) Commit() error {
	t.markEnded()
	return t.inner.Commit()
}

func (t pooledTx) Rollback() error {
	t.markEnded()
	return t.inner.Rollback()
}

func (t pooledTx) markEnded() {
	t.conn.poolTx = nil
	if t.noteEnd != nil {
		t.noteEnd()
	}
}
