package delivery

import (
	"errors"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermill-idempotency/idempotency/internal/fault"
	"github.com/watermill-idempotency/idempotency/internal/limits"
	"github.com/watermill-idempotency/idempotency/internal/logs"
	"github.com/watermill-idempotency/idempotency/internal/wait"
)

// fail ends the delivery with an error, which it returns for the outer middleware. A dead-letter
// queue takes the message if there is one, and otherwise the broker redelivers it. If the event has
// failed before, fail sleeps for a backoff first.
func (d *delivery) fail(kind fault.Kind, err error) error {
	redeliveries, _ := d.runner.Redeliveries.RecordFailure(d.claim.Key, d.arrival.Msg)
	if d.arrival.IsAcked() {
		d.logLost(err, watermill.LogFields{"hint": "a dead-letter queue still takes the event if you have one"})
	} else {
		d.logFailure(err, redeliveries)
	}

	d.reportFailure(failureOutcome(kind, err), err)

	hasHandlerContext := d.hasHandlerContext()
	d.arrival.PrepareDeadLetter(d.msg, hasHandlerContext)

	// Without a dead-letter queue, the event would otherwise come back in a tight loop.
	wait.Backoff(d.Ctx, limits.FirstHandlerBackoff, redeliveries)

	if isMiddlewareError(kind, err) {
		err = d.runner.Wrap(d.claim.Key, err)
	}
	err = fault.Shorten(err)

	// If an outer middleware.Retry calls again, it gets these errors without another attempt. A
	// half-done error applies to the whole message, whereas a permanent one applies only to this
	// event.
	if errors.Is(err, fault.ErrHalfDone) && !hasHandlerContext {
		d.arrival.RememberHalfDone(err)
	}
	if errors.Is(err, fault.ErrPermanent) && !d.caller.IsRunning() {
		d.arrival.RememberPermanent(d.claim.EventID, err)
	}
	if d.isAckedEarly() {
		d.arrival.RememberAcked(d.claim.EventID, err)
	}

	return err
}

// isMiddlewareError reports whether err comes from the middleware rather than the handler.
func isMiddlewareError(kind fault.Kind, err error) bool {
	return kind == fault.Message || errors.Is(err, fault.ErrRolledBack) || errors.Is(err, fault.ErrTxEnded)
}

// logFailure logs a message's first failure as an error, and any repeats caused by an outer
// middleware.Retry at info level. It sets arrival.HasFailed to tell them apart.
func (d *delivery) logFailure(err error, redeliveries int) {
	if !d.hasHandlerContext() {
		hasFailedBefore := d.arrival.HasFailed.Swap(true)
		if hasFailedBefore {
			d.logRepeatedFailure(err)
			return
		}
	}

	fields := d.Info().Fields()
	if redeliveries > 0 {
		fields["hint"] = redeliveryHint(err)
	}

	const line = "idempotency: event failed; a dead-letter queue takes it if you have one, " +
		"and otherwise the broker will redeliver it"
	d.runner.Logger.Error(line, err, fields)
}

func (d *delivery) logRepeatedFailure(err error) {
	line := "idempotency: event failed again while other middleware was retrying it"
	if d.runner.Policy.Retries > 0 {
		line += "; use WithRetries(0) so that this library doesn't add its own retries to each attempt"
	}

	d.runner.Logger.Info(line, d.Info().Fields().Add(watermill.LogFields{"err": err.Error()}))
}

// redeliveryHint returns advice for an event that failed before and wasn't dead-lettered.
func redeliveryHint(err error) string {
	if errors.Is(err, fault.ErrUncertain) {
		return "the event keeps coming back, " +
			"and will block later events in its queue or partition until you settle the uncertain call; " +
			"add parking.Wrap to let those events through, " +
			"or set Call.Repeat if a duplicate call is better than a missed one"
	}

	// A PoisonQueue can fail unnoticed, because the router doesn't log the error of a publisher
	// whose context was canceled.
	return "the event keeps coming back; add parking or a PoisonQueue, or if you already have a PoisonQueue, " +
		"make sure it's added after the Timeout middleware and its publisher is working " +
		"(see docs/troubleshooting.md#a-queue-or-partition-is-blocked)"
}

// logLost reports an unprocessed event that the broker won't redeliver.
func (d *delivery) logLost(err error, fields watermill.LogFields) {
	const line = "idempotency: event lost, because its message was acked before it was processed; " +
		"remove middleware.InstantAck"
	d.runner.Logger.Error(logs.RecordMistake(logs.LostByEarlyAck, line), err, d.Info().Fields().Add(fields))
}
