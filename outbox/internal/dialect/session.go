package dialect

import (
	"context"
	"database/sql"
	"errors"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/database/conns"
	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
)

// rollbackTimeout limits the rollback of a failed transaction, which runs even if the caller's
// context has been canceled.
const rollbackTimeout = time.Second

// errReplica means that a peek ran on a replica, so its result may be stale. A failover can leave a
// connection on a replica, and some proxies send queries there when they're not in a transaction.
var errReplica = errors.New("the server is read-only")

// sessionDialect controls the outbox's own transactions. The outbox shares its pool with handlers,
// so these methods must work no matter which settings a handler has left in the session.
type sessionDialect interface {
	begin(ctx context.Context, conn *sql.Conn) error
	commit(ctx context.Context, conn *sql.Conn) error
	rollback(ctx context.Context, conn *sql.Conn) error
}

// serverPool is the outbox's pool on any database but SQLite, which has to queue for its write lock.
type serverPool struct {
	db *sql.DB
}

func (p serverPool) PeekConn(ctx context.Context) (*sql.Conn, error) {
	return p.db.Conn(ctx)
}

// transactWith runs fn in a transaction that s begins and ends.
func (p serverPool) transactWith(ctx context.Context, s sessionDialect, fn func(conn *sql.Conn) error) error {
	var noLimit conns.Limit
	conn, err := conns.Acquire(ctx, noLimit, p.connect)
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()

	// Make the connection time out if the server's host disappears.
	drivers.Watch(conn)

	if err := runAndCommit(ctx, s, conn, fn); err != nil {
		rollbackAndDiscard(ctx, s, conn)
		return err
	}
	return nil
}

// connect takes a connection from the pool.
func (p serverPool) connect(ctx context.Context) (*sql.Conn, error) {
	conn, err := p.db.Conn(ctx)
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

func runAndCommit(ctx context.Context, s sessionDialect, conn *sql.Conn, fn func(conn *sql.Conn) error) error {
	if err := s.begin(ctx, conn); err != nil {
		return err
	}
	if err := fn(conn); err != nil {
		return err
	}
	return s.commit(ctx, conn)
}

// rollbackAndDiscard makes the pool replace a connection after a failure. The session itself may be
// the cause, for example if a handler has left it with a different role.
func rollbackAndDiscard(ctx context.Context, s sessionDialect, conn *sql.Conn) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), rollbackTimeout)
	defer cancel()

	// Try to roll back first. If the pool wraps another pool, that pool may keep the connection, and
	// the service's next statements would join the open transaction.
	_ = s.rollback(ctx, conn)
	drivers.Discard(conn)
}
