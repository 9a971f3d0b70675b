package tables

import (
	"context"
	"database/sql"
	"fmt"
	"math/rand/v2"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/session"
)

func (SQLite) claim(ctx context.Context, conn Conn, text string, args []any) (Claimed, error) {
	return scanClaim(ctx, conn, text, args)
}

// IsDuplicate implements [Dialect].
func (SQLite) IsDuplicate(error) bool { return false }

// Refuse implements [Dialect].
func (SQLite) Refuse(string) error { return nil }

// Begin implements [Dialect]. It takes the write lock, for which another process may hold it up. Full synchronisation makes
// commits survive a power failure, and can only be set outside of a transaction. A handler may have left the connection
// read-only. The savepoint ends with the transaction, so it marks the one that holds the claim.
func (SQLite) Begin(ctx context.Context, conn *sql.Conn, _ bool) error {
	return untilFree(ctx, func() error {
		_, err := conn.ExecContext(ctx, "pragma main.synchronous = full; pragma query_only = off; begin immediate; savepoint idempotency_claim")
		return err
	})
}

// untilFree repeats do while another process holds a lock.
func untilFree(ctx context.Context, do func() error) error {
	for {
		err := do()
		if sqliteCode(err) != codeBusy {
			return err
		}
		select {
		case <-time.After(time.Millisecond + rand.N(10*time.Millisecond)): //nolint:gosec // jitter
		case <-ctx.Done():
			return fmt.Errorf("%w: %w", ctx.Err(), err)
		}
	}
}

// Check implements [Dialect].
func (SQLite) Check(ctx context.Context, conn *sql.Conn, _ string) error {
	_, err := conn.ExecContext(ctx, "release idempotency_claim; savepoint idempotency_claim")
	if sqliteCode(err) == codeError {
		return session.ErrEnded
	}
	return err
}

// Commit implements [Dialect].
func (SQLite) Commit(ctx context.Context, conn *sql.Conn) error {
	_, err := conn.ExecContext(ctx, "commit")
	return err
}

// IsEnded implements [Dialect].
func (SQLite) IsEnded(err error) bool { return sqliteCode(err) == codeError }

// IsGone implements [Dialect]. Some errors roll back everything, for example a full disk, INSERT OR ROLLBACK and a context that ends
// during a write.
func (SQLite) IsGone(ctx context.Context, conn *sql.Conn) bool {
	_, inTx := conn.ExecContext(context.WithoutCancel(ctx), "begin") // which fails in a transaction
	return inTx == nil
}

// Rollback implements [Dialect].
func (SQLite) Rollback() string { return "rollback" }

// Committed implements [Dialect].
func (SQLite) Committed(context.Context, time.Time, Exec) error { return nil }

// Isolation implements [Dialect].
func (SQLite) Isolation(context.Context, *sql.Conn) (sql.IsolationLevel, error) {
	return sql.LevelSerializable, nil
}

// IsEmbedded implements [Dialect].
func (SQLite) IsEmbedded() bool { return true }
