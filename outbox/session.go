package outbox

import (
	"context"
	"database/sql"
	"errors"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
	"github.com/watermill-idempotency/idempotency/internal/database/conns"
	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
)

// inTx runs do in a short transaction. If it fails, the pool replaces the session, which a handler may have left with another
// role, for example. On SQLite, do may run more than once.
func (o *Outbox) inTx(ctx context.Context, do func(conn *sql.Conn) error) error {
	if s, ok := o.dialect.(*sqlite); ok {
		return s.inTx(ctx, do)
	}
	conn, err := conns.Acquire(ctx, nil, o.connect)
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()
	drivers.Watch(conn)
	err = o.dialect.begin(ctx, conn)
	if err == nil {
		err = do(conn)
	}
	if err == nil {
		err = o.dialect.commit(ctx, conn)
	}
	if err != nil {
		// A pool below o.db may keep the connection, and the service's next statements would join the transaction.
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), time.Second)
		defer cancel()
		_ = o.dialect.rollback(ctx, conn)
		drivers.Discard(conn)
	}
	return err
}

// errReplica says that a peek may have got a stale answer. A failover can leave a session on a replica, and proxies send queries
// outside of transactions there.
var errReplica = errors.New("the server is read-only")

// maxPeekTime ends the wait for a locked table, as the settings of a transaction do.
const maxPeekTime = 5 * time.Second

// hasMessages asks the table outside of a transaction.
func (o *Outbox) hasMessages(ctx context.Context) (bool, error) {
	ctx, cancel := context.WithTimeout(ctx, maxPeekTime)
	defer cancel()
	pool := o.db
	if s, ok := o.dialect.(*sqlite); ok {
		pool = s.pool
	}
	conn, err := pool.Conn(ctx)
	if err != nil {
		return false, err
	}
	defer func() { _ = conn.Close() }()
	return o.dialect.peek(ctx, conn)
}

// connect takes a connection of the pool. The DB of a store does so at its first use, and Raw would wait for it after ctx has ended.
func (o *Outbox) connect(ctx context.Context) (*sql.Conn, error) {
	conn, err := o.db.Conn(ctx)
	if err != nil {
		return nil, err
	}
	if drivers.IsWrapper(conn) {
		if err := execute(ctx, conn, "select 1"); err != nil {
			_ = conn.Close()
			return nil, err
		}
	}
	return conn, nil
}

// outsideHandler returns a context that leads to no message. Otherwise, the DB of a store would execute the outbox's COMMIT in the
// message's transaction.
func outsideHandler(ctx context.Context) context.Context {
	if handlerctx.From(ctx) == nil {
		return ctx
	}
	return withoutValues{ctx}
}

type withoutValues struct {
	context.Context //nolint:containedctx // it is a context
}

func (withoutValues) Value(any) any { return nil }
