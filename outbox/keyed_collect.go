package outbox

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/core/compat"
	"github.com/watermill-idempotency/idempotency/outbox/internal/dialect"
)

var errAllSendersHang = errors.New("concurrent calls to the broker's publisher are hanging, so every ordering key is blocked")

// The [senders] only record their progress. The main loop uses the methods in this file to apply that
// progress to the index, and to notice a failing broker.

// collectRuns processes the senders' progress, and drops the runs that have ended.
func (f *keyedForwarder) collectRuns() {
	finished, ended := f.senders.collect()

	for _, m := range finished {
		if m.isPublished {
			f.published = append(f.published, m.id)
		}

		queue := m.run.queue
		if f.index.removeFirst(queue, m.id) && m.isPublished {
			queue.notePace(m.took)
		}
		f.hasLowRun = f.hasLowRun || m.run.isLow(maxLoadedMessages/len(f.runs))
	}

	for _, r := range ended {
		f.finishRun(r)
	}
}

// finishRun hands the queue of an ended run back to the index.
func (f *keyedForwarder) finishRun(r *run) {
	r.cancel()
	delete(f.runs, r)
	if r.isAbandoned() {
		return
	}
	queue := r.queue
	queue.run = nil

	loadErr, isLoadErr := errors.AsType[loadError](r.err)
	switch {
	case r.err == nil:
		f.index.requeue(queue)

	case errors.Is(r.err, errPostponed):
		f.index.postpone(queue)

	case errors.Is(r.err, errSharedRejection):
		queue.rejections++
		f.index.requeue(queue)

	case isLoadErr:
		f.databaseFailures.record(loadErr.error)
		f.index.retryLater(queue)

	default:
		// Its retries would get the batches of healthy messages rejected.
		if compat.IsBatchRejection(r.err) {
			queue.rejections = maxSharedRejections
		}
		f.recordPublishFailure(r.err)
		f.index.retryLater(queue)
	}
}

// checkRuns frees expired messages and records a failure for each call that hangs. It records a
// recovery once no ordering key is hanging or being retried.
func (f *keyedForwarder) checkRuns() {
	now := time.Now()
	isStuck := f.index.hasPendingRetries()

	for r := range f.runs {
		if r.isAbandoned() {
			continue
		}
		f.senders.closeIfExpired(r, now)

		id, sentAt := f.senders.inFlight(r)
		isHung := !sentAt.IsZero() && now.Sub(sentAt) >= dialect.LeaseDuration
		if isHung {
			f.recordPublishFailure(messageError{offset: id.Offset, err: errPublisherHung})
		}
		isStuck = isStuck || isHung || r.queue.isRetrying()
	}

	lastSentAt, areAllBusy := f.senders.lastSend()
	switch {
	case areAllBusy && now.Sub(lastSentAt) >= dialect.LeaseDuration:
		f.recordPublishFailure(fmt.Errorf("all %d %w", f.senders.limit, errAllSendersHang))
	case !isStuck:
		f.brokerFailures.resolve()
	}
}

func (f *keyedForwarder) recordPublishFailure(err error) {
	f.hasFailed = true
	f.brokerFailures.record(err)
}

// stopRuns keeps the runs from sending further messages. It then collects them until they have all
// ended, the deadline passes or ctx is canceled.
func (f *keyedForwarder) stopRuns(ctx context.Context, deadline time.Time) {
	for r := range f.runs {
		f.senders.close(r)
	}

	f.collectRuns()
	for len(f.runs) > 0 && ctx.Err() == nil && time.Now().Before(deadline) {
		select {
		case <-f.senders.progressed:
		case <-time.After(time.Until(deadline)):
		case <-ctx.Done():
		}
		f.collectRuns()
	}
}

// abandonRuns cancels every run and empties its queue, so that its result can't affect a new index.
func (f *keyedForwarder) abandonRuns() {
	for r := range f.runs {
		f.abandon(r)
		r.queue.entries = nil
	}
}

// abandonIfDeleted abandons a run whose message has left the table while it's in flight, and reports
// whether it has. The publisher may never return, and the key's other messages no longer have to wait
// for it.
func (f *keyedForwarder) abandonIfDeleted(r *run, isDeleted func(dialect.RowID) bool) bool {
	id, sentAt := f.senders.inFlight(r)
	if sentAt.IsZero() || !isDeleted(id) {
		return false
	}

	f.abandon(r)
	return true
}
