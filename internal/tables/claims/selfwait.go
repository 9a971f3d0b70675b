package claims

import (
	"context"
	"database/sql"
	"errors"
	"fmt"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/conns"
)

// SelfWait returns an error if the handler waits for a lock or a connection that is not freed until the handler returns.
func (t *Table) SelfWait(ctx context.Context, mark string, usage conns.Usage) error {
	var waiting, own string
	err := t.tables.Access(func(db *sql.DB) error {
		conn, err := conns.AcquireSoon(ctx, nil, usage, db.Conn)
		if err != nil {
			return err
		}
		defer func() { _ = conn.Close() }()
		if t.selfWait == "" {
			return nil
		}
		return conn.QueryRowContext(ctx, t.selfWait, mark).Scan(&waiting, &own)
	})
	switch {
	case errors.Is(err, idempotency.ErrSetup):
		return err
	case err != nil || waiting == "":
		return nil //nolint:nilerr // the handler's own statements show the trouble of a database
	}
	return fmt.Errorf("%q waits for a lock of the event's own transaction, whose last statement was %q; execute both in the transaction, for example with the store's DB()", waiting, own)
}
