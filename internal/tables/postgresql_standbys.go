package tables

import (
	"context"
	"fmt"
	"time"
)

const (
	// slowCommit is how long a COMMIT must take before it's treated as possibly interrupted by
	// pg_cancel_backend. The duration is the only clue, because the server reports the interruption
	// as a warning, which drivers don't return.
	slowCommit = 200 * time.Millisecond

	// maxStandbyWaits limits how many times AwaitStandbys waits. If every wait is slow, it assumes
	// that the last one wasn't interrupted.
	maxStandbyWaits = 5
)

// RestoreSynchronousCommit is a PostgreSQL expression that makes the current transaction's commit
// wait for the disk and any synchronous standbys, even if the session has turned that off.
const RestoreSynchronousCommit = `case when current_setting('synchronous_commit') in ('off', 'local') then set_config('synchronous_commit', 'on', true) end`

// awaitStandbysQuery writes an empty message to the WAL, which requires no privileges. Its commit
// waits for the standbys to receive everything written before it. It returns no row if the server
// has no synchronous standbys.
const awaitStandbysQuery = `select pg_logical_emit_message(true, 'idempotency', ''),
				` + RestoreSynchronousCommit + `
			where current_setting('synchronous_standby_names') <> ''`

// AwaitStandbys waits until PostgreSQL's synchronous standbys have everything that is visible on a
// connection.
//
// If a COMMIT is interrupted while waiting for the standbys, for example by a lost connection, its
// claim becomes visible even though a failover could still lose it. Acking the message at that
// point could lose the event.
func AwaitStandbys(ctx context.Context, exec Exec) error {
	// This wait can be interrupted just like the original one, so repeat it if it was slow.
	for range maxStandbyWaits {
		began := time.Now()
		rows, err := exec(ctx, awaitStandbysQuery)
		if err != nil {
			return fmt.Errorf("wait for the synchronous standbys: %w", err)
		}

		hasStandbys := rows != 0
		if !hasStandbys || time.Since(began) < slowCommit {
			break
		}
	}
	return nil
}
