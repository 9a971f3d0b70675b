package background

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/limits"
	"github.com/watermill-idempotency/idempotency/internal/wait"
)

var errInterrupted = errors.New("a slow purge statement was interrupted to let other purges run")

// Queue makes the purges of one database take turns, so that together they use one connection. It's
// safe for concurrent use.
//
// A purge with a backlog gives way between two steps. A step that keeps others waiting for
// [limits.PurgeStepTimeout] is interrupted. It may be slow rather than blocked, so it's retried
// later with twice as much time.
type Queue struct {
	// turn is held by the purge that may use the database.
	turn lock

	// retrying is held by the interrupted purge that is next to try again.
	retrying lock

	// purges counts the purges that are running or waiting.
	purges atomic.Int64
}

// Step does a small part of a purge, such as one transaction. It must be safe to repeat after ctx
// was canceled, and must not use the [Queue] itself.
type Step func(ctx context.Context) (isDone bool, err error)

type queuedKey struct{}

// WithQueue marks the calls that use the returned context as work that waits in a [Queue].
func WithQueue(ctx context.Context) context.Context {
	return context.WithValue(ctx, queuedKey{}, time.Now())
}

// IsQueued reports whether ctx comes from [WithQueue].
func IsQueued(ctx context.Context) bool {
	return ctx.Value(queuedKey{}) != nil
}

// QueuedFor returns the time since ctx was returned by [WithQueue], or 0 for any other context.
func QueuedFor(ctx context.Context) time.Duration {
	queuedAt, ok := ctx.Value(queuedKey{}).(time.Time)
	if !ok {
		return 0
	}
	return time.Since(queuedAt)
}

// NewQueue returns an empty queue.
func NewQueue() *Queue {
	return &Queue{turn: newLock(), retrying: newLock()}
}

// Do is like [Queue.Repeat] for work that has only one step.
func (q *Queue) Do(ctx context.Context, step func(ctx context.Context) error) error {
	return q.Repeat(ctx, func(ctx context.Context) (bool, error) {
		return true, step(ctx)
	})
}

// Repeat calls step until it's done or fails. It only takes turns if ctx comes from [WithQueue], so
// an operator's own calls neither wait nor get interrupted.
func (q *Queue) Repeat(ctx context.Context, step Step) error {
	if !IsQueued(ctx) {
		return repeat(ctx, step)
	}

	q.purges.Add(1)
	defer q.purges.Add(-1)

	timeout := limits.PurgeStepTimeout
	return repeat(ctx, func(ctx context.Context) (bool, error) {
		isDone, err := q.takeTurn(ctx, step, timeout)
		for errors.Is(err, errInterrupted) {
			timeout *= 2
			isDone, err = q.retry(ctx, step, timeout)
		}
		return isDone, err
	})
}

func repeat(ctx context.Context, step Step) error {
	for {
		isDone, err := step(ctx)
		if isDone || err != nil {
			return err
		}
	}
}

// takeTurn waits for the turn, and runs steps until it has used its share of [limits.PurgeRound].
func (q *Queue) takeTurn(ctx context.Context, step Step, timeout time.Duration) (isDone bool, err error) {
	ctx, interrupt := context.WithCancelCause(ctx)
	defer interrupt(nil)

	release, err := q.turn.acquire(ctx)
	if err != nil {
		return false, fmt.Errorf("wait for other purges to release the database connection: %w", err)
	}
	defer release()

	watchdog := time.AfterFunc(timeout, func() { q.interruptForOthers(ctx, interrupt) })
	defer watchdog.Stop()

	began := time.Now()
	for {
		isDone, err := step(ctx)
		if err != nil && errors.Is(context.Cause(ctx), errInterrupted) {
			return false, errInterrupted
		}

		share := limits.PurgeRound / time.Duration(q.purges.Load())
		if isDone || err != nil || time.Since(began) >= share {
			return isDone, err
		}
	}
}

// interruptForOthers interrupts an overdue turn as soon as another purge is waiting.
func (q *Queue) interruptForOthers(ctx context.Context, interrupt context.CancelCauseFunc) {
	for q.purges.Load() == 1 {
		if !wait.Sleep(ctx, limits.PurgeRound) {
			return
		}
	}
	interrupt(errInterrupted)
}

// retry takes another turn after an interruption. Retries go one at a time, and each first stands
// aside for as long as its previous turn was allowed to take. However many purges are blocked, that
// leaves the others a third of the time.
func (q *Queue) retry(ctx context.Context, step Step, timeout time.Duration) (isDone bool, err error) {
	const format = "wait to retry a slow or blocked statement: %w"

	release, err := q.retrying.acquire(ctx)
	if err != nil {
		return false, fmt.Errorf(format, err)
	}
	defer release()

	if !wait.Sleep(ctx, timeout/2) {
		return false, fmt.Errorf(format, ctx.Err())
	}
	return q.takeTurn(ctx, step, timeout)
}
