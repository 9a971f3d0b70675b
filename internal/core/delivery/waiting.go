package delivery

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/contract"
	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
	"github.com/watermill-idempotency/idempotency/internal/core/inbound"
	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/internal/core/rerun"
	"github.com/watermill-idempotency/idempotency/internal/core/retry"
	"github.com/watermill-idempotency/idempotency/internal/fault"
	"github.com/watermill-idempotency/idempotency/internal/limits"
	"github.com/watermill-idempotency/idempotency/internal/wait"
)

// attemptWhenResumed makes an attempt, and repeats it after the resume if a pause refuses it. A
// refused attempt doesn't count, so the retry policy never hears of it.
func (d *delivery) attemptWhenResumed() attemptResult {
	for {
		result := d.attempt()
		if !errors.Is(result.err, pause.ErrRefused) || d.calls.HasPending() {
			return result
		}

		// Only a nested handler's claim is refused in a replay, whose pause doesn't end by waiting.
		if d.replay != nil {
			return failed(fault.Handler, fmt.Errorf("%w: the handler passes another event to a protected handler", rerun.ErrStopped))
		}

		// A nested handler may have another subscriber ID, so its error brings its own hold.
		hold, ok := errors.AsType[*pause.Hold](result.err)
		if !ok {
			hold = d.runner.Pauses.Hold(d.claim.SubscriberID)
		}

		// A nested handler can't wait, because its caller has a transaction open. MarkRollback only
		// returns an error if the caller has already finished.
		if d.caller.IsRunning() {
			_ = handlerctx.MarkRollback(d.caller, hold)
			return failed(result.kind, hold)
		}

		if err := d.awaitResume(hold.AwaitResume); err != nil {
			return failed(result.kind, err)
		}
	}
}

// waitUntilRunnable waits until the handler isn't paused and parking has capacity for the attempt.
// The caller must call release when the attempt ends.
func (d *delivery) waitUntilRunnable() (release func(), err error) {
	if err := d.waitWhilePaused(); err != nil {
		return nil, err
	}

	// If an earlier delivery of the event was held, the health check continues to time that wait.
	d.watch.Resume()

	return d.parker.AwaitPermit(d.Ctx, d.claim)
}

// waitWhilePaused blocks while the handler is known to be paused, which spares the database a claim
// that it would refuse.
func (d *delivery) waitWhilePaused() error {
	// A nested handler can't wait because its caller has a transaction open. Neither can a delivery
	// with an unsaved call result, which would be lost if the process stopped.
	if d.caller != nil || d.calls.HasUnsavedResult() {
		return nil
	}

	if d.arrival.Pause.IsPaused() {
		return d.awaitResume(d.arrival.Pause.AwaitResume)
	}
	if hold := d.runner.Pauses.FindHold(d.claim.SubscriberID); hold != nil {
		return d.awaitResume(hold.AwaitResume)
	}
	return nil
}

// awaitResume waits for a pause to end, without counting as a held message. It returns
// [pause.ErrPaused] if the message has to go back to its subscriber first.
func (d *delivery) awaitResume(await func(ctx context.Context) (isResumed bool)) error {
	// Operators can't correct or discard a parked event while it's leased, so it waits in its table,
	// unless that would lose what this delivery has found out.
	if d.parker.IsRetry() && !d.situation().HasUnsavedResult && !d.final.hasBegun() {
		d.parker.Suspend(await)
		return pause.ErrPaused
	}

	// An earlier attempt or a stalled claim was reported as retried, so the metrics would count the
	// event as waiting throughout the pause.
	wasReported := d.result.Attempt > 1 || d.watch.IsWaiting()
	d.watch.StopWaiting()
	if wasReported && d.Ctx.Err() == nil {
		d.report(event.Returned, pause.ErrPaused)
	}

	ctx, cancel := d.pauseContext()
	defer cancel()

	// The context of another handler would lead to that handler's slot.
	var slot inbound.Slot
	if !d.hasHandlerContext() {
		slot = inbound.SlotOf(d.Ctx)
	}

	slot.Lend()
	if !await(ctx) {
		return pause.ErrPaused
	}
	d.runner.Pauses.Readmit(ctx, contract.SlotFunc(slot))

	// Start afresh, so that the pause doesn't use up the time that the event has for retries.
	d.history = retry.History{}
	d.watch.Took = event.Durations{}
	d.watch.ReceivedAt = time.Now()
	return nil
}

// pauseContext returns a context that ends when the message should stop waiting for a resume.
func (d *delivery) pauseContext() (context.Context, context.CancelFunc) {
	// An early ack cancels the message's context, but no redelivery would follow.
	if d.isAckedEarly() && d.arrival.Closing != nil {
		return wait.Outlast(d.Ctx, d.arrival.Closing, 0)
	}

	// Losing a partition doesn't cancel the context, and the rebalance may be waiting for this message.
	ctx, cancel := context.WithCancel(d.Ctx)
	go wait.Every(ctx, limits.PauseInterval, func() {
		if d.arrival.IsLost() {
			cancel()
		}
	})
	return ctx, cancel
}

// takeTurn waits for other attempts to finish if they currently have to run one at a time, as they
// do after a deadlock. Usually it returns at once.
func (d *delivery) takeTurn() (endTurn func()) {
	// A nested handler would be waiting for the turn that its own caller holds.
	if d.hasHandlerContext() {
		return func() {}
	}
	return d.runner.Turns.Take(d.claim.SubscriberID)
}
