package delivery

import (
	"errors"
	"fmt"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/core/fault"
	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// park stores the failed event in the parking table, so that the router can ack its message.
//
// If the event can't be stored, park holds the message for a while and then asks for a whole new
// attempt, since the handler may have recovered or the ordering key may be free by then.
func (d *delivery) park(kind fault.Kind, cause error) (shouldRetry bool, _ error) {
	for attempt := d.result.Attempt; ; attempt++ {
		err := d.tryToPark(kind, cause)
		if err == nil {
			return false, nil
		}
		if errors.Is(err, parked.ErrAttemptAgain) {
			return true, nil
		}

		err = fmt.Errorf("cannot park the event: %w; its own error: %s", err, cause.Error())
		step := d.Policy.NotParked(&d.history, cause, parked.IsFull(err), attempt, time.Now())
		canRetry := d.waitForRetry(step, err)

		// If the handler committed the claim before it failed, a new attempt or a redelivery would
		// skip the event as a duplicate and hide the failure. Retry only the parking, and fall back
		// to the dead-letter queue.
		if errors.Is(cause, fault.ErrHalfDone) {
			if canRetry {
				continue
			}
			return false, d.fail(kind, cause)
		}

		if !canRetry {
			d.nack(err)
		}
		return canRetry, nil
	}
}

// tryToPark stores the event and tells the listeners. Logging is left to package parking, which
// limits the rate of its log lines.
func (d *delivery) tryToPark(kind fault.Kind, cause error) error {
	logger := d.Logger.With(d.Info().Fields())
	state, err := d.parker.Park(d.Ctx, d.claim, kind, cause, logger)
	if err != nil {
		return err
	}

	d.Produced.TakeBack(d.arrival.Msg)
	d.watch.StopWaiting()
	d.Redeliveries.Forget(d.claim.Key)

	d.result.IsParked = true
	if state == parked.Behind || state == parked.Unavailable {
		// The event is only waiting for something else, so it doesn't count as failed.
		d.report(event.Returned, cause)
	} else {
		d.report(failureOutcome(kind, cause), cause)
	}

	return nil
}
