package delivery

import (
	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/internal/core/retry"
)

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

// waitWhilePaused blocks while an operator has the handler paused. It returns [pause.ErrPaused] if
// the message has to go back to the broker before the handler is resumed.
func (d *delivery) waitWhilePaused() error {
	if !d.arrival.Pause.IsPaused() {
		return nil
	}

	// A nested handler can't wait because its caller has a transaction open. Neither can a delivery
	// with an unsaved call result, which would be lost if the process stopped.
	if d.caller != nil || d.calls.HasUnsavedResult() {
		return nil
	}

	d.watch.StopWaiting()

	// An earlier attempt was reported as retried, so the metrics would count the event as waiting
	// throughout the pause.
	if d.result.Attempt > 1 && d.Ctx.Err() == nil {
		d.report(event.Returned, pause.ErrPaused)
	}

	if !d.arrival.Pause.AwaitResume(d.Ctx) {
		return pause.ErrPaused
	}

	// Start afresh, so that the pause doesn't use up the time that the event has for retries.
	d.history = retry.History{}
	return nil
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
