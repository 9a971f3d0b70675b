package sqlstore

import (
	"sync/atomic"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/database/sqltext"
)

// lockWaitThreshold is how much longer than the previous insert an insert has to take before it's
// assumed to have waited for a lock.
const lockWaitThreshold = 200 * time.Millisecond

// lockWaitDetector guesses whether inserting a claim had to wait for another transaction. It's safe
// for concurrent use.
//
// On MySQL, an insert waits if another transaction has an uncommitted claim for the same event. If
// that transaction rolls back, the insert succeeds, but also ends up locking the gap after its row.
// Unrelated events whose IDs fall into the gap would then be blocked until the handler finishes. To
// drop the gap lock, the store rolls back and inserts the claim again.
//
// MySQL doesn't report that an insert waited, so the detector goes by its duration. Comparing that
// with the previous insert keeps a server that's always slow from triggering it every time. A wrong
// guess only costs time: a false positive repeats the insert before the handler has run, and a
// false negative delays other events.
type lockWaitDetector struct {
	// previous is the duration of the last successful insert, in nanoseconds.
	previous atomic.Int64
}

// observe records the duration of a successful insert, and reports whether it suggests a lock wait.
func (d *lockWaitDetector) observe(elapsed time.Duration) (probablyWaited bool) {
	previous := time.Duration(d.previous.Swap(int64(elapsed)))
	return elapsed > previous+lockWaitThreshold
}

// hasGapLocks reports whether a lock wait can leave an insert holding a gap lock on this database.
func (s *Store) hasGapLocks() bool {
	return s.parts.Levels.Syntax == sqltext.MySQL
}
