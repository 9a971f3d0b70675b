package tables

import (
	"context"
	"database/sql"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
)

// rollbackTimeout limits a rollback that starts after its context was canceled.
const rollbackTimeout = 10 * time.Second

// InTx runs do in one of the store's own transactions, as opposed to a handler's. It commits if do
// succeeds, and rolls back after an error or a panic.
func InTx(ctx context.Context, d Dialect, conn *sql.Conn, do func() error) error {
	isCommitted := false
	defer func() {
		if !isCommitted {
			// A failed rollback discards the connection, which also ends the transaction.
			_ = Rollback(ctx, d, conn)
		}

		// On Vitess, Begin sets the isolation level for the whole session.
		Conn{Conn: conn, dialect: d}.RestoreSettingsAndLevel(ctx)
	}()

	if err := d.Begin(ctx, conn); err != nil {
		return err
	}
	if err := do(); err != nil {
		return err
	}
	if _, err := conn.ExecContext(ctx, "commit"); err != nil {
		return err
	}

	isCommitted = true
	return nil
}

// Rollback rolls back the transaction on conn, if there is one, even if ctx is already canceled. If
// the rollback fails, the connection is discarded.
func Rollback(ctx context.Context, d Dialect, conn *sql.Conn) error {
	switch {
	case d.IsEmbedded():
		// An embedded database always responds, so there's no need to interrupt it.
		ctx = context.WithoutCancel(ctx)
	case ctx.Err() != nil:
		// A server may never respond, and the caller has no way left to interrupt the wait.
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(context.WithoutCancel(ctx), rollbackTimeout)
		defer cancel()
	}

	_, err := Conn{Conn: conn, dialect: d}.ExecContext(ctx, d.Rollback())
	if err != nil && !d.IsEnded(err) {
		drivers.Discard(conn)
		return err
	}
	return nil
}

// LevelName returns an isolation level's name as SQL and pgx spell it, or "" for
// [sql.LevelDefault].
func LevelName(level sql.IsolationLevel) string {
	if level == sql.LevelDefault {
		return ""
	}
	return strings.ToLower(level.String())
}

// ParseLevel parses an isolation level as a database reports it, such as "read committed" or
// "REPEATABLE-READ". It returns [sql.LevelDefault] for an unknown name.
func ParseLevel(name string) sql.IsolationLevel {
	name = strings.ReplaceAll(name, "-", " ")

	for level := sql.LevelDefault; level <= sql.LevelSerializable; level++ {
		if strings.EqualFold(level.String(), name) {
			return level
		}
	}
	return sql.LevelDefault
}
