package claims

import (
	"context"
	"sync"
	"time"
)

const (
	// minWaiters is how many events must be waiting for row locks to count as contention.
	// PostgreSQL may wake every waiter after each commit, which is cheap when there are fewer.
	minWaiters = 8

	// Together, these require contention to last for 1,000 events, so that neither a burst nor one
	// long transaction triggers the warning.
	claimsPerSample      = 200
	samplesBeforeWarning = 5

	// sampleCooldown is how long sampling pauses after finding no contention, since each sample
	// reads all of the server's locks.
	sampleCooldown = 10 * time.Second
)

// Row is a single-row query result from either pgx or database/sql.
type Row interface {
	Scan(dest ...any) error
}

// hotRowDetector holds the state of [Table.WarnOfHotRows].
type hotRowDetector struct {
	// mu guards the fields below, and is held while a sample is taken.
	mu sync.Mutex

	// claims counts the claims made while enough events were in flight for contention.
	claims int

	// contendedSamples counts consecutive samples that found contention.
	contendedSamples int

	// hasWarned is set once the warning has been logged, which ends the sampling.
	hasWarned bool

	// cooldownStart is when a sample last failed or found no contention.
	cooldownStart time.Time
}

// WarnOfHotRows occasionally samples the server's lock waits, and logs one warning if most events
// keep waiting for locked rows. Stores call it before each claim, outside the transaction.
//
// It only warns, because limiting the number of events in flight would let slow handlers hold up
// all the others.
func (t *Table) WarnOfHotRows(ctx context.Context, inFlight int, queryRow func(query string) Row) {
	if t.rowWaits == "" || inFlight <= minWaiters {
		return
	}

	// Don't make this event wait while another one takes a sample.
	detector := &t.hotRows
	if !detector.mu.TryLock() {
		return
	}
	defer detector.mu.Unlock()

	detector.claims++
	if !detector.isSampleDueLocked() {
		return
	}

	// An error counts as no contention. The role may not be allowed to see locks, and the claim
	// that follows reports any other problem.
	var sample lockSample
	err := queryRow(t.rowWaits).Scan(&sample.events, &sample.waiting, &sample.statement)
	if err != nil || !sample.isContended() {
		detector.contendedSamples = 0
		detector.cooldownStart = time.Now()
		return
	}

	detector.contendedSamples++
	if detector.contendedSamples == samplesBeforeWarning {
		detector.hasWarned = true

		const warning = "idempotency: most events wait for the same rows, " +
			"and the lock contention is slowing down all events; " +
			"switch the handler that runs the logged statement to batches (see docs/guides/batches.md), " +
			"or limit it to 4 concurrent events"
		t.tables.Log(ctx).WarnContext(ctx, warning, "statement", sample.statement, "waiting", sample.waiting)
	}
}

// isSampleDueLocked reports whether the current claim should take a sample. The caller must hold
// d.mu.
func (d *hotRowDetector) isSampleDueLocked() bool {
	if d.hasWarned {
		return false
	}
	return d.claims%claimsPerSample == 0 && time.Since(d.cooldownStart) >= sampleCooldown
}

// lockSample is the result of [Statements.rowWaits].
type lockSample struct {
	events    int    // open event transactions
	waiting   int    // those of them that are waiting for a row lock
	statement string // the most common statement among the waiters
}

func (s lockSample) isContended() bool {
	return s.waiting >= minWaiters && s.waiting > s.events/2
}
