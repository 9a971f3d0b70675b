package outbox

import (
	"context"
	"database/sql"
	"errors"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/database/conns"
	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
)

const (
	// rollbackTimeout limits the rollback of a failed transaction, which runs even if the caller's
	// context has been canceled.
	rollbackTimeout = time.Second

	// peekTimeout keeps a peek from waiting forever on a locked table. Transactions set a lock
	// timeout in the session instead.
	peekTimeout = 5 * time.Second
)

// errReplica means that a peek ran on a replica, so its result may be stale. A failover can leave a
// connection on a replica, and some proxies send queries there when they're not in a transaction.
var errReplica = errors.New("the server is read-only")

// transact runs fn in a short transaction on the outbox's own pool. On SQLite, fn may be called
// more than once.
func (o *Outbox) transact(ctx context.Context, fn func(conn *sql.Conn) error) error {
	if manager, ok := o.dialect.(connectionManager); ok {
		return manager.transact(ctx, fn)
	}

	var noLimit conns.Limit
	conn, err := conns.Acquire(ctx, noLimit, o.connect)
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()

	// Make the connection time out if the server's host disappears.
	drivers.Watch(conn)

	if err := o.runAndCommit(ctx, conn, fn); err != nil {
		o.rollbackAndDiscard(ctx, conn)
		return err
	}
	return nil
}

// queryInTx runs query with [Outbox.transact], and returns its result if the transaction succeeds.
func queryInTx[T any](ctx context.Context, o *Outbox, query func(context.Context, querier) (T, error)) (T, error) {
	var result T
	err := o.transact(ctx, func(conn *sql.Conn) error {
		var err error
		result, err = query(ctx, conn)
		return err
	})
	if err != nil {
		var zero T
		return zero, err
	}
	return result, nil
}

// connect takes a connection from the pool.
func (o *Outbox) connect(ctx context.Context) (*sql.Conn, error) {
	conn, err := o.db.Conn(ctx)
	if err != nil {
		return nil, err
	}

	// store.DB() acquires its real connection on first use. Make that happen now, because a later
	// call to conn.Raw would keep waiting for a connection even after ctx was canceled.
	if drivers.IsStoreConn(conn) {
		if err := execute(ctx, conn, "select 1"); err != nil {
			_ = conn.Close()
			return nil, err
		}
	}

	return conn, nil
}

func (o *Outbox) runAndCommit(ctx context.Context, conn *sql.Conn, fn func(conn *sql.Conn) error) error {
	if err := o.dialect.begin(ctx, conn); err != nil {
		return err
	}
	if err := fn(conn); err != nil {
		return err
	}
	return o.dialect.commit(ctx, conn)
}

// rollbackAndDiscard makes the pool replace a connection after a failure. The session itself may be
// the cause, for example if a handler has left it with a different role.
func (o *Outbox) rollbackAndDiscard(ctx context.Context, conn *sql.Conn) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), rollbackTimeout)
	defer cancel()

	// Try to roll back first. If o.db wraps another pool, that pool may keep the connection, and
	// the service's next statements would join the open transaction.
	_ = o.dialect.rollback(ctx, conn)
	drivers.Discard(conn)
}

// hasMessages reports whether any messages are waiting, without starting a transaction.
func (o *Outbox) hasMessages(ctx context.Context) (bool, error) {
	return o.peek(ctx, o.dialect.peek)
}

// peek runs query outside any transaction.
func (o *Outbox) peek(ctx context.Context, query func(context.Context, *sql.Conn) (bool, error)) (bool, error) {
	ctx, cancel := context.WithTimeout(ctx, peekTimeout)
	defer cancel()

	conn, err := o.peekConn(ctx)
	if err != nil {
		return false, err
	}
	defer func() { _ = conn.Close() }()

	return query(ctx, conn)
}

func (o *Outbox) peekConn(ctx context.Context) (*sql.Conn, error) {
	if manager, ok := o.dialect.(connectionManager); ok {
		return manager.peekConn(ctx)
	}
	return o.db.Conn(ctx)
}
