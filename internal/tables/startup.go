package tables

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
)

// ErrUnavailable means that [TryOptional] ran into a database outage, which says nothing about
// whether the step can work.
var ErrUnavailable = errors.New("the database is unavailable")

// AsSetupError wraps the error of a required startup check in [idempotency.ErrSetup], unless trying
// again could help.
func AsSetupError(err error) error {
	if errors.Is(err, idempotency.ErrSetup) || sqlstate.IsTemporary(err) {
		return err
	}
	return fmt.Errorf("%w: %w", idempotency.ErrSetup, err)
}

// AsWriteSetupError is [AsSetupError] for a check that can't succeed without the primary server. It
// also takes a read-only server for a temporary failure, as it is during a failover.
func AsWriteSetupError(ctx context.Context, err error) error {
	if ctx.Err() != nil || sqlstate.Fault(err) == idempotency.FaultDatabase {
		return err
	}
	return AsSetupError(err)
}

// TryOptional runs a startup step that the service can do without, and repeats it once after a
// temporary failure. If the error wraps [ErrUnavailable], the caller should fail rather than turn a
// feature off until the next restart. Any other error means that the step doesn't work here.
//
// An error alone can't show whether a failure will last. A proxy may hang up on a query that it
// doesn't support, and a large catalog may always exceed the statement timeout. Those services have
// to start, so a failure counts as lasting if it recurs while the database answers other queries.
//
// The caller must not be holding a connection, since the pool may have only one.
func TryOptional(ctx context.Context, db *sql.DB, step func() error) error {
	const maxAttempts = 2

	for attempt := 1; ; attempt++ {
		began := time.Now()

		// Wait for a locked SQLite file here. The lock can make "select 1" fail too, which would
		// look like an outage.
		err := RetryWhileBusy(ctx, step)
		if !sqlstate.IsTemporary(err) || ctx.Err() != nil {
			return err
		}

		// Some drivers time out just before the context does.
		if !hasTimeLeft(ctx, 0) {
			return err
		}

		if _, pingErr := db.ExecContext(ctx, "select 1"); sqlstate.IsTemporary(pingErr) {
			return fmt.Errorf("%w: %w", ErrUnavailable, err)
		}

		// The step has used up a time limit of its own, such as the wait for a second connection.
		if errors.Is(err, context.DeadlineExceeded) {
			return err
		}

		// The rest of startup often shares the deadline, so leave it half of the time.
		if attempt == maxAttempts || !hasTimeLeft(ctx, 2*time.Since(began)) {
			return err
		}
	}
}

func hasTimeLeft(ctx context.Context, needed time.Duration) bool {
	deadline, hasDeadline := ctx.Deadline()
	return !hasDeadline || time.Until(deadline) > needed
}
