package claims

import (
	"context"
	"database/sql"
	"errors"
	"fmt"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/conns"
)

// SelfWait implements [idempotency.SelfWaitTx] on behalf of the stores. mark is the [Claimed.Mark]
// of the event's claim.
//
// A handler that uses the pool instead of its transaction can end up waiting for a lock or a
// connection that won't be released until the handler returns. The database doesn't see that as a
// deadlock. As the interface requires, the returned error describes such a wait, and never a
// failure of the check itself.
func (t *Table) SelfWait(ctx context.Context, mark string, usage conns.Usage) error {
	blocked, err := t.findBlockedSession(ctx, mark, usage)

	isPoolExhausted := errors.Is(err, idempotency.ErrSetup)
	if isPoolExhausted {
		return err
	}
	if err != nil {
		return nil //nolint:nilerr // If the database has a problem, the handler's own statements report it.
	}
	if blocked.statement == "" {
		return nil
	}

	return fmt.Errorf("statement %q is waiting for a lock held by the event's own transaction, "+
		"whose last statement was %q; run both statements in the event's transaction, for example through store.DB()",
		blocked.statement, blocked.blockedBy)
}

// blockedSession describes a session that is waiting for a lock held by an event's transaction.
type blockedSession struct {
	// statement is the statement that is waiting.
	statement string

	// blockedBy is the last statement that the event's transaction ran.
	blockedBy string
}

// findBlockedSession returns a session that the claim's transaction is blocking, or the zero value
// if it finds none. The error wraps [idempotency.ErrSetup] if the pool has had no free connection
// for too long.
func (t *Table) findBlockedSession(ctx context.Context, mark string, usage conns.Usage) (blockedSession, error) {
	var blocked blockedSession
	err := t.tables.Access(func(db *sql.DB) error {
		// Acquire a connection even if the dialect has no query to run, since that's what detects
		// an exhausted pool.
		conn, err := conns.AcquireOrFail(ctx, nil, usage, db.Conn)
		if err != nil {
			return err
		}
		defer func() { _ = conn.Close() }()

		if t.selfWait == "" {
			return nil
		}

		err = conn.QueryRowContext(ctx, t.selfWait, mark).Scan(&blocked.statement, &blocked.blockedBy)
		if errors.Is(err, sql.ErrNoRows) {
			return nil
		}
		return err
	})
	return blocked, err
}
