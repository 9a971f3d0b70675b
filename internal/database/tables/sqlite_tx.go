package tables

import (
	"context"
	"database/sql"
	"fmt"
	"math/rand/v2"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/database/nested"
	"github.com/watermill-idempotency/idempotency/internal/database/session"
	"github.com/watermill-idempotency/idempotency/internal/database/sqltext"
)

func (d SQLite) beginWithClaim(ctx context.Context, conn Conn, text string, args []any, _ bool) (Claimed, error) {
	if err := d.Begin(ctx, conn.Conn); err != nil {
		return Claimed{}, err
	}
	return scanClaim(ctx, conn, text, args)
}

// IsDuplicate implements [Dialect].
func (SQLite) IsDuplicate(error) bool { return false }

// Begin implements [Dialect]. It takes the write lock, for which another process may hold it up. Full synchronisation makes
// commits survive a power failure, and can only be set outside of a transaction. A handler may have left the connection
// read-only. The savepoint ends with the transaction, so it marks the one that holds the claim.
func (SQLite) Begin(ctx context.Context, conn *sql.Conn) error {
	return untilFree(ctx, func() error {
		_, err := conn.ExecContext(ctx, "pragma main.synchronous = full; pragma query_only = off; begin immediate; savepoint idempotency_claim")
		return err
	})
}

// untilFree repeats do while another process holds a lock.
func untilFree(ctx context.Context, do func() error) error {
	for {
		err := do()
		if drivers.SQLiteCode(err) != codeBusy {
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
	if drivers.SQLiteCode(err) == codeError {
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
func (SQLite) IsEnded(err error) bool { return drivers.SQLiteCode(err) == codeError }

// IsGone implements [Dialect]. Some errors roll back everything, for example a full disk, INSERT OR ROLLBACK and a context that ends
// during a write.
func (SQLite) IsGone(ctx context.Context, conn *sql.Conn) bool {
	// This statement fails inside a transaction.
	_, err := conn.ExecContext(context.WithoutCancel(ctx), "begin")
	return err == nil
}

// Rollback implements [Dialect].
func (SQLite) Rollback() string { return "rollback" }

// Committed implements [Dialect].
func (SQLite) Committed(context.Context, time.Time, Exec) error { return nil }

func (SQLite) levels(context.Context, *sql.DB) (*nested.Levels, error) {
	return &nested.Levels{Syntax: sqltext.SQLite, Default: sql.LevelSerializable}, nil
}

// IsEmbedded implements [Dialect].
func (SQLite) IsEmbedded() bool { return true }
