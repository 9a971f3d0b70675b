package outbox

import (
	"context"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/core/wait"
)

// dueCheckInterval is how often a scheduler looks for messages, and also how far it looks ahead.
const (
	dueCheckSeconds  = 1
	dueCheckInterval = dueCheckSeconds * time.Second
)

// scheduler moves delayed messages to the outbox when they're due.
//
// Each move is a single transaction, so a message is always in exactly one of the two tables. The
// scheduler doesn't depend on the outbox's lease, whose holder may not know about delays.
//
// Every instance runs a scheduler, but a burst of due messages can only be paced if one of them
// handles it. A scheduler therefore remembers the next message. If that message disappears, another
// instance is at work, and this one stands by until its next check.
type scheduler struct {
	outbox   *Outbox
	waker    *commitWaker
	failures failureTracker

	// next is the earliest message that the last check left in the table, or nil if it saw none.
	next *delayedEntry

	// nextTxCheckAt is when the scheduler next has to check in a transaction. See [txPollInterval].
	nextTxCheckAt time.Time
}

// moveResult is the outcome of an attempt to move a batch of due messages.
type moveResult struct {
	// count is the number of messages that were moved, and offsets is where they are in the outbox.
	count   int
	offsets offsetRange

	// next is the earliest message left in the table, or nil if none is due before the next check.
	next *delayedEntry
}

// newScheduler returns a scheduler that feeds f.
func newScheduler(f *forwarder) *scheduler {
	log := &failureLog{logger: f.logger, table: f.outbox.table}
	return &scheduler{
		outbox:   f.outbox,
		waker:    f.waker,
		failures: failureTracker{log: log, text: delayedFailureText},
	}
}

// loop moves due messages until ctx is canceled.
func (s *scheduler) loop(ctx context.Context) {
	for ctx.Err() == nil {
		err := s.check(ctx)
		if ctx.Err() != nil {
			return
		}
		if err != nil {
			s.failures.record(err)
			wait.Sleep(ctx, retryInterval)
			continue
		}

		s.failures.resolve()
		wait.Sleep(ctx, s.timeToNextCheck())
	}
}

// check moves the messages that are due, waiting for each batch to be forwarded before it moves the
// next. It stops early if the outbox is blocked or another instance takes over.
func (s *scheduler) check(ctx context.Context) error {
	if s.isIdle(ctx) {
		return nil
	}
	s.nextTxCheckAt = time.Now().Add(txPollInterval)

	pacer := newBurstPacer(s.outbox)
	for {
		moved, err := s.moveBatch(ctx, pacer.batchSize)
		if err != nil {
			return err
		}

		isNextDue := moved.next != nil && moved.next.timeLeft() == 0
		if moved.count == 0 || !isNextDue {
			return nil
		}

		hasRoom, err := pacer.waitForRoom(ctx, moved)
		if err != nil || !hasRoom {
			return err
		}
	}
}

// isIdle reports whether a peek shows that there's nothing to do, which saves a transaction.
func (s *scheduler) isIdle(ctx context.Context) bool {
	if s.next != nil || s.failures.isFailing() || time.Now().After(s.nextTxCheckAt) {
		return false
	}

	ctx, cancel := withPollGrace(ctx)
	defer cancel()

	// If the peek fails, the transaction will either succeed or report the problem.
	hasMessages, err := s.outbox.peek(ctx, s.outbox.delayed.peek)
	return err == nil && !hasMessages
}

// moveBatch moves up to limit due messages and wakes the forwarder.
func (s *scheduler) moveBatch(ctx context.Context, limit int) (moveResult, error) {
	ctx, cancel := withPollGrace(ctx)
	defer cancel()

	moved, err := s.outbox.moveDue(ctx, limit, s.next)
	if err != nil {
		return moveResult{}, err
	}

	s.next = moved.next
	if moved.count > 0 {
		notify(s.waker.wakeups)
	}
	return moved, nil
}

// timeToNextCheck returns the time until the next message is due. If that message is due already,
// the last check has left it there on purpose, so it waits for the full interval.
func (s *scheduler) timeToNextCheck() time.Duration {
	if s.next == nil || s.next.timeLeft() == 0 {
		return dueCheckInterval
	}
	return s.next.timeLeft()
}

// moveDue moves up to limit due messages to the outbox. If expected isn't nil, it moves nothing
// when that message has already left the table.
func (o *Outbox) moveDue(ctx context.Context, limit int, expected *delayedEntry) (moveResult, error) {
	return queryInTx(ctx, o, func(ctx context.Context, q querier) (moveResult, error) {
		if err := o.delayed.lock(ctx, q); err != nil {
			return moveResult{}, err
		}

		// The extra entry shows what comes after a full batch.
		entries, err := o.delayed.list(ctx, q, limit+1)
		if err != nil || len(entries) == 0 {
			return moveResult{}, err
		}

		ids := dueIDs(entries, limit)
		isOvertaken := expected != nil && entries[0].comesAfter(*expected)
		if len(ids) == 0 || isOvertaken {
			return moveResult{next: &entries[0]}, nil
		}

		result := moveResult{count: len(ids)}
		if len(entries) > len(ids) {
			result.next = &entries[len(ids)]
		}
		result.offsets, err = o.delayed.move(ctx, q, ids)
		return result, err
	})
}

// dueIDs returns the IDs of up to limit leading entries that are due and fit in one batch. The
// first is exempt from maxBatchBytes, or an oversized message would never be moved.
func dueIDs(entries []delayedEntry, limit int) []int64 {
	var ids []int64
	totalBytes := 0
	for i, e := range entries {
		totalBytes += e.size
		isTooLarge := i > 0 && totalBytes > maxBatchBytes
		if e.timeLeft() > 0 || i == limit || isTooLarge {
			break
		}
		ids = append(ids, e.id)
	}
	return ids
}
