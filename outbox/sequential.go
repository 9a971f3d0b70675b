package outbox

import (
	"context"
	"database/sql"
	"time"

	"github.com/ThreeDotsLabs/watermill"
)

// slowPublishThreshold is how long a message can take to publish before this instance lets the
// others go first. A healthy broker is much faster.
const slowPublishThreshold = time.Second

// pollDelay is the wait between two polls.
type pollDelay struct {
	duration time.Duration

	// endsOnCommit lets a commit cut the wait short. It's set only if the forwarder has caught up,
	// since a new message doesn't fix a failure or free another instance's lease.
	endsOnCommit bool

	// continuesPass means that there's no wait, because the forwarder hasn't caught up yet.
	continuesPass bool
}

// sequentialForwarder publishes messages one at a time, in order. It leases a batch, publishes it,
// deletes it, and then competes with the other instances for the next batch.
//
// An instance with a broken or slow broker connection would hold up the whole outbox each time it
// won the lease. It therefore polls less often, and stands by for as long as other instances are
// making progress.
type sequentialForwarder struct {
	*forwarder

	// lastPublishErr and lastPublishWasSlow describe the latest attempt to publish a message.
	lastPublishErr     error
	lastPublishWasSlow bool

	// failedOffset is the offset of the latest message that couldn't be published.
	failedOffset int64

	// A pass is the series of batches that it takes to catch up. passStartedAt is when the current
	// one began, and passMessages counts the messages it has found.
	passStartedAt time.Time
	passMessages  int
}

func newSequentialForwarder(f *forwarder) *sequentialForwarder {
	return &sequentialForwarder{forwarder: f, passStartedAt: time.Now()}
}

// loop forwards batches until ctx is canceled or the table has been drained.
func (f *sequentialForwarder) loop(ctx context.Context) {
	for ctx.Err() == nil {
		f.waker.clearPending()

		delay := f.forwardBatch(ctx)
		if f.isDrained() {
			return
		}

		if delay.continuesPass {
			continue
		}

		f.waitForNextPoll(ctx, delay)
		f.passStartedAt = time.Now()
		f.passMessages = 0
	}
}

// forwardBatch forwards the next batch, if there is one, and returns the delay before the next
// poll.
func (f *sequentialForwarder) forwardBatch(ctx context.Context) pollDelay {
	messages, err := f.poll(ctx)
	if err != nil {
		f.recordPollFailure(err)
		return pollDelay{duration: retryInterval}
	}
	f.databaseFailures.resolve()

	if len(messages) > 0 {
		f.publishBatch(ctx, messages)
		f.passMessages += len(messages)
	}

	switch {
	case f.lastPublishErr != nil:
		// Healthy instances poll more often than this, so one of them will get the next lease.
		return pollDelay{duration: retryInterval}
	case isFullBatch(messages), len(messages) > 0 && f.isDraining():
		return pollDelay{continuesPass: true}
	case len(messages) == 0 && f.lastPublishWasSlow:
		return pollDelay{duration: yieldInterval}
	case f.passMessages > 0:
		nextPass := nextPassAt(f.passStartedAt, f.passMessages)
		return pollDelay{duration: time.Until(nextPass), endsOnCommit: true}
	default:
		return pollDelay{duration: pollInterval, endsOnCommit: f.tableState == tableEmpty}
	}
}

// poll leases the next batch and returns its messages. It returns none if there's nothing to
// forward, another instance has the lease, or this instance is standing by.
func (f *sequentialForwarder) poll(ctx context.Context) ([]storedMessage, error) {
	ctx, cancel := withPollGrace(ctx)
	defer cancel()

	f.peek(ctx)
	if f.tableState == tableEmpty {
		var noFirstOffset sql.NullInt64
		f.recordProgress(noFirstOffset)
		return nil, nil
	}

	if f.needsFirstOffset() {
		return queryInTx(ctx, f.outbox, f.takeBatchIfNeeded)
	}
	return queryInTx(ctx, f.outbox, f.outbox.dialect.takeBatch)
}

// needsFirstOffset reports whether a poll has to query the first offset. In normal operation, the
// peek replaces that query, so peeking doesn't add to the cost of a batch. The offset is needed if
// the peek had no result, and to tell whether other instances are making progress, a failed message
// is gone, or a drain is complete.
func (f *sequentialForwarder) needsFirstOffset() bool {
	return f.tableState == tableUnknown || f.isPublisherUnhealthy() || f.brokerFailures.isFailing() || f.isDraining()
}

// takeBatchIfNeeded checks how far forwarding has progressed, and leases the next batch only if
// there's work left for this instance.
func (f *sequentialForwarder) takeBatchIfNeeded(ctx context.Context, q querier) ([]storedMessage, error) {
	first, err := f.outbox.dialect.firstOffset(ctx, q)
	if err != nil {
		return nil, err
	}

	hasProgressed := f.recordProgress(first)
	shouldStandBy := hasProgressed && f.isPublisherUnhealthy()
	isEmpty := !first.Valid
	if shouldStandBy || isEmpty || f.isDrained() {
		return nil, nil
	}

	return f.outbox.dialect.takeBatch(ctx, q)
}

// recordProgress records the table's first offset, and reports whether it has changed. If a failed
// message has left the table, it also resolves the broker failure and logs that.
func (f *sequentialForwarder) recordProgress(first sql.NullInt64) bool {
	isFailedMessageGone := !first.Valid || first.Int64 > f.failedOffset
	if isFailedMessageGone {
		f.brokerFailures.resolve()
	}

	hasProgressed := first.Int64 != f.firstOffset
	wasBlocked := f.lastPublishErr != nil && f.firstOffset == f.failedOffset
	if hasProgressed && wasBlocked {
		f.logger.Info("idempotency: outbox stands by while other instances publish, or for a second after a discard",
			watermill.LogFields{"table": f.outbox.table, "failure": f.lastPublishErr})
	}

	f.recordFirstOffset(first)
	return hasProgressed
}

func (f *sequentialForwarder) isPublisherUnhealthy() bool {
	return f.lastPublishErr != nil || f.lastPublishWasSlow
}

func (f *sequentialForwarder) waitForNextPoll(ctx context.Context, delay pollDelay) {
	var wakeups <-chan struct{}
	if delay.endsOnCommit {
		wakeups = f.waker.wakeups
	}

	select {
	case <-wakeups:
	case <-time.After(delay.duration):
	case <-ctx.Done():
	}
}
