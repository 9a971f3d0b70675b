package outbox

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/watermill-idempotency/idempotency/outbox/internal/dialect"
)

var errAllRunsHang = fmt.Errorf(
	"all %d concurrent calls to the broker's publisher are hanging, so every ordering key is blocked", maxRuns)

// Each [run] publishes in its own goroutine and only records its progress. The main loop uses the
// methods in this file to apply that progress to the index, and to notice a failing broker.

// collectRuns processes the progress of every run, and drops the runs that have ended.
func (f *keyedForwarder) collectRuns() {
	active := f.runs[:0]
	for _, r := range f.runs {
		// Read hasEnded first, or the run could complete one more message and be dropped without
		// that message being collected.
		hasEnded := r.hasEnded.Load()
		f.collectCompleted(r)

		if hasEnded {
			f.finishRun(r)
			continue
		}
		f.reportIfHung(r)
		active = append(active, r)
	}

	clear(f.runs[len(active):]) // Let the dropped runs' messages be garbage collected.
	f.runs = active
}

// collectCompleted removes a run's newly completed messages from the index and schedules them for
// deletion.
func (f *keyedForwarder) collectCompleted(r *run) {
	for r.collected < r.completed.Load() {
		if stored := r.messages[r.collected]; stored.Exists() {
			f.published = append(f.published, stored.RowID)
		}
		f.index.removeFirst(r.queue, r.entries[r.collected].RowID)
		r.collected++
	}
}

// finishRun hands the queue of an ended run back to the index.
func (f *keyedForwarder) finishRun(r *run) {
	if r.isAbandoned() {
		return
	}
	r.queue.run = nil

	if r.err != nil {
		f.recordPublishFailure(r.err)
		f.index.retryLater(r.queue)
		return
	}
	f.index.requeue(r.queue)
}

// reportIfHung records a failure if an overdue run is still waiting for the publisher.
func (f *keyedForwarder) reportIfHung(r *run) {
	hasPendingMessage := int(r.collected) < len(r.entries)
	if !r.isAbandoned() && r.isOverdue() && hasPendingMessage {
		f.recordPublishFailure(messageError{offset: r.entries[r.collected].Offset, err: errPublisherHung})
	}
}

// checkBrokerHealth records a failure if hung calls have used up all the runs, and a recovery once
// no ordering key is hanging or being retried.
func (f *keyedForwarder) checkBrokerHealth() {
	allRunsHang := len(f.runs) == maxRuns && time.Since(f.lastRunStart()) >= dialect.LeaseDuration
	if allRunsHang {
		f.recordPublishFailure(errAllRunsHang)
		return
	}

	if !f.index.hasPendingRetries() && !slices.ContainsFunc(f.runs, (*run).isStuck) {
		f.brokerFailures.resolve()
	}
}

func (f *keyedForwarder) recordPublishFailure(err error) {
	f.hasFailed = true
	f.brokerFailures.record(err)
}

// waitForRuns collects the runs until they have all ended, the deadline passes or ctx is canceled.
func (f *keyedForwarder) waitForRuns(ctx context.Context, deadline time.Time) {
	f.collectRuns()
	for len(f.runs) > 0 && ctx.Err() == nil && time.Now().Before(deadline) {
		select {
		case <-f.runEnded:
		case <-time.After(time.Until(deadline)):
		case <-ctx.Done():
		}
		f.collectRuns()
	}
}

// abandonRuns cancels every run and empties its queue, so that its result can't affect a new index.
func (f *keyedForwarder) abandonRuns() {
	for _, r := range f.runs {
		r.abandon()
		r.queue.entries = nil
	}
}

// lastRunStart returns when the newest active run started, or the zero time if there is none.
func (f *keyedForwarder) lastRunStart() time.Time {
	if len(f.runs) == 0 {
		return time.Time{}
	}
	return f.runs[len(f.runs)-1].startedAt
}
