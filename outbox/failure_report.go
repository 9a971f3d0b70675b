package outbox

import (
	"context"
	"database/sql"
	"errors"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermill-idempotency/idempotency/internal/fault"
	"github.com/watermill-idempotency/idempotency/internal/tables/outboxes"
	"github.com/watermill-idempotency/idempotency/internal/wait"
)

const (
	// reportDelay lets the failures of many ordering keys share a save. It's short so that an
	// operator who has discarded a message sees right away if the next one fails too.
	reportDelay = 500 * time.Millisecond

	// reportTimeout and reportBackoff keep a locked audit log from tying up a connection that the
	// forwarder or a handler needs.
	reportTimeout = 2 * time.Second
	reportBackoff = 30 * time.Second

	// failingFor is how long a message counts as failing after an error. It exceeds the longest backoff.
	failingFor = 45 * time.Second

	// leftoverDelay is when a new forwarder looks for a failure that an earlier process has left
	// behind. Such a failure isn't shown, but its error may contain personal data.
	leftoverDelay = time.Minute
)

// failureReporter saves why a message can't be published, for the web UI and the CLI to show. It has
// its own goroutine, so the forwarder never waits for it.
type failureReporter struct {
	outbox *Outbox
	logger watermill.LoggerAdapter

	// wakeups signals a failure that shouldn't wait for the next refresh.
	wakeups chan struct{}

	// hasLoggedError belongs to the reporter's goroutine.
	hasLoggedError bool

	mu sync.Mutex

	// pending is the highest-ranking failure since the last update, or nil.
	pending *outboxes.Attempt

	// pendingTopic is the topic of pending's message, if it's known.
	pendingTopic string

	// topicErrors has each topic's latest error since the last update, apart from hangs and open
	// circuit breakers.
	topicErrors map[string]error

	// failedAt has the time of the latest error for up to [outboxes.MaxOthers] messages, by offset.
	failedAt map[int64]time.Time

	// reportedOffset is the offset of the failure in the last update, or zero if it had none.
	reportedOffset int64
}

func newFailureReporter(o *Outbox, logger watermill.LoggerAdapter) *failureReporter {
	return &failureReporter{
		outbox:      o,
		logger:      logger,
		wakeups:     make(chan struct{}, 1),
		topicErrors: make(map[string]error),
		failedAt:    make(map[int64]time.Time),
	}
}

// start saves failures in the background until ctx is canceled or stop is called. A saved failure
// then stays in the table, so that the next forwarder knows when it began.
func (r *failureReporter) start(ctx context.Context) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)

	var running sync.WaitGroup
	running.Go(func() { r.loop(ctx) })

	return func() {
		cancel()
		running.Wait()
	}
}

// note schedules err to be saved if it's a [messageError].
func (r *failureReporter) note(err error) {
	msgErr, ok := errors.AsType[messageError](err)
	if !ok {
		return
	}
	attempt := outboxes.Attempt{Number: msgErr.offset, IsHung: errors.Is(err, errPublisherHung)}
	detail := outboxes.DetailOf(err.Error())
	topic := topicOf(err)

	r.mu.Lock()
	defer r.mu.Unlock()

	// Even an outranked failure needs an update, since the reported message may have been discarded.
	if attempt.Number != r.reportedOffset {
		notify(r.wakeups)
	}
	if detail > outboxes.DetailOpenBreaker {
		r.topicErrors[topic] = err
	}

	_, isKnown := r.failedAt[attempt.Number]
	if !attempt.IsHung && (isKnown || len(r.failedAt) < outboxes.MaxOthers) {
		r.failedAt[attempt.Number] = time.Now()
	}

	if r.pending != nil {
		wouldHideCause := r.pending.Number == attempt.Number && outboxes.DetailOf(r.pending.Error) > detail
		if wouldHideCause || r.pending.Outranks(attempt) {
			return
		}
	}

	attempt.Error = fault.StorableText(err)
	r.pending = &attempt
	r.pendingTopic = topic
}

// forget drops a failure that's over, which could otherwise outrank the next one.
func (r *failureReporter) forget() {
	r.takePending()
}

// loop updates the saved failure until its message is gone, and then sleeps until the next failure.
func (r *failureReporter) loop(ctx context.Context) {
	due := time.After(leftoverDelay)
	isSaved := false

	for {
		select {
		case <-r.wakeups:
			wait.Sleep(ctx, reportDelay)
		case <-due:
		case <-ctx.Done():
		}
		if ctx.Err() != nil {
			return
		}

		attempt := r.takePending()
		isSavedNow, err := r.update(ctx, attempt)
		if err == nil {
			isSaved = isSavedNow
		} else if attempt != nil || isSaved {
			r.logOnce(ctx, err)
			wait.Sleep(ctx, reportBackoff)
		}

		switch {
		case attempt != nil || isSaved:
			due = time.After(outboxes.RefreshInterval)
		case err != nil && !errors.Is(err, outboxes.ErrNoFailureTable):
			// The database has failed, so there may still be a leftover.
			due = time.After(leftoverDelay)
		default:
			due = nil
		}
	}
}

func (r *failureReporter) takePending() *outboxes.Attempt {
	r.mu.Lock()
	defer r.mu.Unlock()

	select {
	case <-r.wakeups:
	default:
	}

	attempt := r.pending
	r.pending = nil
	r.reportedOffset = 0
	if attempt == nil {
		return nil
	}
	r.reportedOffset = attempt.Number

	// A topic's ordering keys share its circuit breaker, which lets only an occasional message through
	// to get the broker's own error. That may never be the reported message.
	cause := r.topicErrors[r.pendingTopic]
	if cause != nil && outboxes.DetailOf(attempt.Error) == outboxes.DetailOpenBreaker {
		attempt.Error = fault.StorableText(cause)
	}
	clear(r.topicErrors)

	return attempt
}

// failing returns the offsets of the messages that have failed lately, in order.
func (r *failureReporter) failing() []int64 {
	r.mu.Lock()
	defer r.mu.Unlock()

	maps.DeleteFunc(r.failedAt, func(_ int64, at time.Time) bool { return time.Since(at) > failingFor })
	return slices.Sorted(maps.Keys(r.failedAt))
}

// update runs [outboxes.FailureWriter.Update] in a transaction.
func (r *failureReporter) update(ctx context.Context, attempt *outboxes.Attempt) (isSaved bool, err error) {
	d := r.outbox.dialect
	writer := d.FailureWriter()

	var updateErr error
	err = d.Transact(ctx, func(conn *sql.Conn) error {
		ctx, cancel := context.WithTimeout(ctx, reportTimeout)
		defer cancel()

		isSaved, updateErr = writer.Update(ctx, d.FailureSession(conn), attempt, r.failing())
		if errors.Is(updateErr, outboxes.ErrNoFailureTable) {
			// Failing the transaction would discard a healthy connection.
			return nil
		}
		return updateErr
	})
	if err != nil {
		return false, err
	}
	return isSaved, updateErr
}

func (r *failureReporter) logOnce(ctx context.Context, err error) {
	if r.hasLoggedError || ctx.Err() != nil {
		return
	}
	r.hasLoggedError = true

	r.logger.Info("idempotency: outbox can't save the broker's error for the web UI and CLI; forwarding isn't affected",
		watermill.LogFields{"table": r.outbox.table, "failure": err})
}
