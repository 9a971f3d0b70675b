package claims

import (
	"context"
	"database/sql"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/database/conns"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

const (
	// witnessMinConns is the smallest connection limit with room for both an event and its witness.
	witnessMinConns = 2

	// witnessConnectTimeout limits the wait for a connection, during which the handler's
	// transaction sits idle.
	witnessConnectTimeout = time.Second

	// witnessResponseTimeout is how long a witness may take to respond before it's considered lost.
	witnessResponseTimeout = 2 * witnessConnectTimeout

	// witnessPingInterval is short enough that servers don't close the session for being idle.
	witnessPingInterval = 100 * time.Millisecond
)

// Witness implements [idempotency.SessionTx] on behalf of the stores.
//
// A witness is a second connection that is monitored while a handler runs. When an event keeps
// losing its connection, the error doesn't show whether the database is down or the event itself
// breaks the connection. An outage would break the witness too, so if the witness survives, the
// middleware can blame the event instead of holding it indefinitely.
//
// Witness pings the connection until ctx is canceled, and returns a function that reports whether
// it still responds. It returns nil if no connection is free. The witness counts against limit, so
// it never takes the last connection, which a handler may need.
func (t *Table) Witness(ctx context.Context, limit conns.Limit) (isAlive func() bool) {
	if cap(limit) < witnessMinConns {
		return nil
	}

	w := &witness{
		tables: t.tables,
		alive:  make(chan struct{}),
		done:   make(chan struct{}),
	}
	go w.run(ctx, limit)

	// The first check waits for the witness to connect.
	if !w.isAlive() {
		return nil
	}
	return w.isAlive
}

// witness monitors one connection for [Table.Witness].
type witness struct {
	tables *tables.Tables

	// alive is unbuffered. monitor offers a value on it only between pings, so receiving one shows
	// that the latest statement succeeded.
	alive chan struct{}

	// done is closed when run returns.
	done chan struct{}
}

// run acquires a connection and monitors it.
func (w *witness) run(ctx context.Context, limit conns.Limit) {
	defer close(w.done)

	connectCtx, cancel := context.WithTimeout(ctx, witnessConnectTimeout)
	defer cancel()

	// The error isn't needed, because the middleware reports the one from the handler's connection.
	_ = w.tables.WithConn(connectCtx, limit, func(conn *sql.Conn) error {
		return w.monitor(ctx, conn)
	})
}

// monitor pings conn until a ping fails or ctx is canceled. It always returns an error, which makes
// WithConn close the connection and so end the transaction.
func (w *witness) monitor(ctx context.Context, conn *sql.Conn) error {
	// A transaction pins the pings to one server connection. Without it, a connection pooler could
	// hide the loss of that connection.
	if _, err := conn.ExecContext(ctx, "begin"); err != nil {
		return err
	}

	if _, ok := w.tables.Dialect.(tables.PostgreSQL); ok {
		// transaction_timeout would end the witness's session, which would look like an outage.
		// Going through pg_settings makes this a no-op on versions that don't have the setting.
		const disableTimeout = `select set_config(name, '0', true) from pg_catalog.pg_settings where name = 'transaction_timeout'`
		if _, err := conn.ExecContext(ctx, disableTimeout); err != nil {
			return err
		}
	}

	for {
		select {
		case w.alive <- struct{}{}:
		case <-time.After(witnessPingInterval):
		case <-ctx.Done():
			return ctx.Err()
		}

		if _, err := conn.ExecContext(ctx, "select 1"); err != nil {
			return err
		}
	}
}

// isAlive reports whether the latest ping succeeded, waiting for it if it's in flight.
func (w *witness) isAlive() bool {
	select {
	case <-w.alive:
		return true
	case <-w.done:
		return false
	case <-time.After(witnessResponseTimeout):
		return false
	}
}
