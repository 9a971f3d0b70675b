package claims

import (
	"context"
	"database/sql"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/database/conns"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

const (
	// witnessTimeout bounds the wait for a connection, during which the handler's transaction is idle.
	witnessTimeout = time.Second

	// witnessInterval is shorter than the time for which servers let a session be idle.
	witnessInterval = 100 * time.Millisecond
)

// Witness keeps a second connection busy until ctx ends. The returned function reports whether the connection still answers. It
// is nil if no connection is free. The connection counts against limit, so that it never takes the last one from a handler.
func (t *Table) Witness(ctx context.Context, limit conns.Limit) (isAlive func() bool) {
	if cap(limit) < 2 {
		return nil
	}
	answered, ended := make(chan struct{}), make(chan struct{})
	go func() {
		defer close(ended)
		connecting, cancel := context.WithTimeout(ctx, witnessTimeout)
		defer cancel()
		// The caller needs no error, because it reports that of the handler's connection.
		_ = t.tables.Lend(connecting, limit, func(conn *sql.Conn) error { return t.keepBusy(ctx, conn, answered) })
	}()
	answers := func() bool {
		select {
		case <-answered:
			return true
		case <-ended:
		case <-time.After(2 * witnessTimeout):
		}
		return false
	}
	if !answers() {
		return nil
	}
	return answers
}

// keepBusy executes statements until one fails or ctx ends. They share a transaction, or a pooler would hide the loss of its server.
func (t *Table) keepBusy(ctx context.Context, conn *sql.Conn, answered chan<- struct{}) error {
	_, err := conn.ExecContext(ctx, "begin")
	if _, ok := t.tables.Dialect.(tables.PostgreSQL); ok && err == nil {
		_, err = conn.ExecContext(ctx, "select set_config(name, '0', true) from pg_catalog.pg_settings where name = 'transaction_timeout'")
	}
	for err == nil {
		select {
		case answered <- struct{}{}:
		case <-time.After(witnessInterval):
		case <-ctx.Done():
			// After an error, Lend closes the connection, which ends the transaction.
			return ctx.Err()
		}
		_, err = conn.ExecContext(ctx, "select 1")
	}
	return err
}
