package outbox

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/conns"
	"github.com/watermill-idempotency/idempotency/internal/vanish"
)

// inTx runs do in a short transaction. If it fails, the pool replaces the session, which a handler may have left with another
// role, for example.
func (o *Outbox) inTx(ctx context.Context, do func(conn *sql.Conn) error) error {
	conn, err := conns.Acquire(ctx, nil, o.connect)
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()
	_ = onDriver(conn, vanish.WatchDriver)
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
		_ = onDriver(conn, discard)
	}
	return err
}

// storeConn is a connection of a store's DB. Its Raw leads to the driver's connection.
type storeConn interface {
	Raw(do func(driverConn any) error) error
}

// connect takes a connection of the pool. The DB of a store does so at its first use, and Raw would wait for it after ctx has ended.
func (o *Outbox) connect(ctx context.Context) (*sql.Conn, error) {
	conn, err := o.db.Conn(ctx)
	if err != nil {
		return nil, err
	}
	var isOfStore bool
	_ = conn.Raw(func(driverConn any) error {
		_, isOfStore = driverConn.(storeConn)
		return nil
	})
	if isOfStore {
		if err := execute(ctx, conn, "select 1"); err != nil {
			_ = conn.Close()
			return nil, err
		}
	}
	return conn, nil
}

// onDriver is [sql.Conn.Raw], but looks through the DB of a store.
func onDriver(conn *sql.Conn, do func(driverConn any) error) error {
	return conn.Raw(func(driverConn any) error {
		if upper, ok := driverConn.(storeConn); ok {
			return upper.Raw(do)
		}
		return do(driverConn)
	})
}

// discard closes a connection. A pool of pgx would keep it if only database/sql closed it.
func discard(conn any) error {
	if conn, ok := conn.(interface{ Conn() *pgx.Conn }); ok {
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		defer cancel()
		_ = conn.Conn().Close(ctx)
	}
	return driver.ErrBadConn
}

// outsideHandler returns a context that leads to no message. Otherwise, the DB of a store would execute the outbox's COMMIT in the
// message's transaction.
func outsideHandler(ctx context.Context) context.Context {
	if _, err := idempotency.TxFromContext[*sql.Tx](ctx); errors.Is(err, idempotency.ErrNoTx) {
		return ctx
	}
	return withoutValues{ctx}
}

type withoutValues struct {
	context.Context //nolint:containedctx // it is a context
}

func (withoutValues) Value(any) any { return nil }
