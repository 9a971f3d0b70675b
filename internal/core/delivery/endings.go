package delivery

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/batch"
	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/core/fault"
	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
	"github.com/watermill-idempotency/idempotency/internal/core/inbound"
	"github.com/watermill-idempotency/idempotency/internal/core/limits"
	"github.com/watermill-idempotency/idempotency/internal/core/logs"
	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/internal/core/retry"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// This file has the five ways in which an attempt ends: success, another attempt, parking, failure and nack.

// succeed ends a delivery, and the router publishes the messages and acks. committed is nil for a duplicate.
func (d *delivery) succeed(committed *handlerctx.Context, messages []*message.Message) []*message.Message {
	outcome := event.Duplicate
	if committed != nil {
		outcome = event.Processed
		// The handlers of a closing router no longer subscribe, so a GoChannel would drop what an outbox sent now.
		if d.Ctx.Err() == nil && !wait.IsClosed(d.arrival.Closing) {
			committed.Wake()
		}
		committed.RunAfterCommit(d.Ctx, limits.CleanupTimeout, d.Info)
	}
	if len(messages) > 0 {
		d.Produced.HandOver(d.source(), d.msg, messages)
	} else {
		d.Redeliveries.Forget(d.claim.Key)
	}
	d.watch.StopWaiting()
	d.Outages.CloseRecovered(false)
	d.result.Outcome, d.result.Produced = outcome, len(messages)
	d.report(outcome, nil)
	return messages
}

// afterFailure does what the policy says. It waits for another attempt, or ends the delivery and returns the error for outer middleware.
func (d *delivery) afterFailure(kind fault.Kind, err error) (mayRetry bool, _ error) {
	if batch.Postpone(d.Ctx, err) {
		return false, nil
	}
	if errors.Is(err, inbound.ErrLost) || errors.Is(err, pause.ErrPaused) {
		d.nack(err)
		return false, nil
	}
	isSlowDeadlock := drivers.IsPostgreSQLDeadlock(err)
	d.result.IsDeadlock = d.result.IsDeadlock || isSlowDeadlock
	took := d.watch.Took
	failure := retry.Failure{
		Fault: kind, Err: err, Attempt: d.result.Attempt, Took: took.Claim + took.Handler + took.Commit,
		IsDeadlock: d.result.IsDeadlock, IsSlowDeadlock: isSlowDeadlock,
	}
	step := d.Policy.Next(&d.history, failure, d.situation(), time.Now())
	if d.backOff(step, err) {
		return true, nil
	}
	if step.Action == retry.Again {
		step.Action = retry.GiveUp(step.Fault, err, d.situation())
	}
	if fault.IsHiddenRefusal(err) {
		err = fault.Permanent(err)
	}
	switch step.Action { //nolint:exhaustive // The default is Return.
	case retry.Park:
		return d.park(step.Fault, err)
	case retry.Fail:
		return false, d.fail(step.Fault, err)
	case retry.PassUp:
		return false, err
	}
	d.nack(err)
	return false, nil
}

func (d *delivery) situation() retry.Situation {
	return retry.Situation{
		IsOver: d.Ctx.Err() != nil, IsRecalled: d.IsRecalled(), IsNacked: wait.IsClosed(d.msg.Nacked()) || d.arrival.IsNacked(),
		IsNested: d.caller.IsRunning(), CanPark: d.parker.CanPark(), IsParkedRetry: d.parker.IsRetry(),
		HasUnsavedResult: d.unknownCommit != nil || d.calls.HasUnsavedResult(), SpentRetries: d.Redeliveries.SpentRetries(d.claim.Key),
	}
}

// backOff waits as the step says, and reports whether another attempt follows.
func (d *delivery) backOff(step retry.Step, err error) bool {
	if step.TakeTurns {
		d.Turns.Begin(d.claim.SubscriberID)
	}
	if step.WaitsFor != "" {
		d.watch.WaitFor(step.WaitsFor, err)
	}
	w := step.Wait
	switch {
	case step.Action != retry.Again:
		return false
	case w.MayBeLong:
		d.report(event.Retried, err)
		return wait.Sleep(d.Ctx, w.Asked) && !w.EndsHold && wait.Backoff(d.Ctx, w.First, w.N)
	case w.UsesRetry:
		d.arrival.HasRetried.Store(true)
		d.watch.Retrying(err)
		d.Logger.Info("idempotency: handler failed; retrying", d.Info().Fields().Add(watermill.LogFields{"err": err.Error()}))
	}
	if !wait.Backoff(d.Ctx, w.First, w.N) {
		return false
	}
	d.report(event.Retried, err)
	return true
}

// park stores the event, so that the router can ack it. If that fails, park holds the message and reports whether another attempt
// follows. The key or the handler may have recovered by then.
func (d *delivery) park(kind fault.Kind, cause error) (mayRetry bool, err error) {
	for n := d.result.Attempt; ; n++ {
		state, err := d.parker.Park(d.Ctx, d.claim, kind, cause, d.Logger.With(d.Info().Fields()))
		if err == nil {
			d.Produced.TakeBack(d.arrival.Msg)
			d.reportParked(state, kind, cause)
			return false, nil
		}
		if errors.Is(err, parked.ErrAskAgain) {
			return true, nil
		}

		err = fmt.Errorf("cannot park the event: %w; its own error: %s", err, cause.Error())
		mayRetry = d.backOff(d.Policy.NotParked(&d.history, cause, parked.IsFull(err), n, time.Now()), err)
		switch isHalfDone := errors.Is(cause, fault.ErrHalfDone); {
		case !isHalfDone && mayRetry:
			return true, nil
		case !isHalfDone:
			d.nack(err)
			return false, nil
		// Another attempt or a redelivery would hide a half-done event as a duplicate.
		case !mayRetry:
			return false, d.fail(kind, cause)
		}
	}
}

// reportParked logs nothing, because package parking does that with a bound on the rate.
func (d *delivery) reportParked(state parked.State, kind fault.Kind, err error) {
	d.watch.StopWaiting()
	d.Redeliveries.Forget(d.claim.Key)
	d.result.IsParked = true
	if state == parked.Behind || state == parked.Unavailable {
		d.report(event.Returned, err)
		return
	}
	d.report(outcomeOf(kind, err), err)
}

// fail returns the error for outer middleware, so that a dead-letter queue takes the message.
func (d *delivery) fail(kind fault.Kind, err error) error {
	times, _ := d.Redeliveries.Count(d.claim.Key, d.arrival.Msg)
	switch fields := d.Info().Fields(); {
	case d.arrival.IsAcked():
		d.logLost(err)
	case handlerctx.From(d.Ctx) == nil && d.arrival.HasFailed.Swap(true):
		line := "idempotency: event failed again, because other middleware retries it"
		if d.Policy.Retries > 0 {
			line += "; WithRetries(0) keeps the attempts from multiplying"
		}
		d.Logger.Info(line, fields.Add(watermill.LogFields{"err": err.Error()}))
	case times > 0:
		// The router does not log the error of a publisher whose context was cancelled.
		fields["hint"] = "the event keeps coming back; add parking or a PoisonQueue, or if you have one, add it after Timeout and check its publisher"
		if errors.Is(err, fault.ErrUncertain) {
			fields["hint"] = "the event keeps coming back, so later events of its queue or partition wait behind it until you settle the call; " +
				"add parking.Wrap to let them continue, or set Repeat if a second call is better than none"
		}
		fallthrough
	default:
		d.Logger.Error("idempotency: event failed; a dead-letter queue takes it, or else the broker redelivers it", err, fields)
	}
	d.result.MayExit = func() bool { return d.arrival.MayExit(d.Ctx) }
	d.report(outcomeOf(kind, err), err)
	isInHandler := handlerctx.From(d.Ctx) != nil
	d.arrival.PrepareDeadLetter(d.msg, isInHandler)
	wait.Backoff(d.Ctx, limits.FirstHandlerBackoff, times)

	if kind == fault.Message || errors.Is(err, fault.ErrRolledBack) || errors.Is(err, fault.ErrTxEnded) {
		err = d.Wrap(d.claim.Key, err)
	}
	err = fault.Shorten(err)
	if errors.Is(err, fault.ErrHalfDone) && !isInHandler {
		d.arrival.RememberHalfDone(err)
	}
	if errors.Is(err, fault.ErrPermanent) && !d.caller.IsRunning() {
		d.arrival.RememberPermanent(d.claim.EventID, err)
	}
	return err
}

func outcomeOf(kind fault.Kind, err error) event.Outcome {
	switch {
	case errors.Is(err, fault.ErrConflict):
		return event.Conflict
	case kind == fault.Message && !errors.Is(err, fault.ErrHalfDone):
		return event.Refused
	}
	return event.Failed
}

// nack returns the message to the broker. An error would make an outer dead-letter queue take a healthy message.
func (d *delivery) nack(err error) {
	d.watch.Returning(err)
	d.report(event.Returned, err)
	isPaused := d.arrival.Pause.IsOn()
	if _, gotStuck := d.Redeliveries.Count(d.claim.Key, d.arrival.Msg); gotStuck && !d.watch.IsWaiting() && !isPaused {
		d.Logger.Error("idempotency: event goes back to the broker each time", err, d.Info().Fields())
	}
	if isPaused {
		// The time until its next delivery does not show that the event is stuck.
		d.Redeliveries.Forget(d.claim.Key)
	} else if d.IsRecalled() && d.arrival.HasRetried.Swap(false) {
		d.Redeliveries.SpendRetry(d.claim.Key)
	}
	// Nobody redelivers the message of a nested handler, so its caller must fail.
	if d.caller != nil {
		_ = handlerctx.MarkRollback(d.caller, err)
	}
	// Without a backoff, the event would spin on brokers that redeliver at once.
	wait.Backoff(context.Background(), limits.FirstHandlerBackoff, 1)
	if !wait.IsClosed(d.msg.Nacked()) {
		inbound.KeepOnNack(d.arrival.Ctx)
	}
	if !d.arrival.Msg.Nack() {
		d.logLost(err)
	}
}

func (d *delivery) logLost(err error) {
	d.Logger.Error(logs.Mistake(logs.LostByEarlyAck, "idempotency: event lost, because its message was acked before it was processed; remove middleware.InstantAck"), err, d.Info().Fields())
}

// report gives the result of an attempt to the listeners.
func (d *delivery) report(outcome event.Outcome, err error) {
	r := d.result
	r.Info, r.Outcome, r.Err, r.Took, r.ReceivedAt = d.Info(), outcome, err, d.watch.Took, d.arrival.At
	r.IsNested, r.IsParkedRetry = d.caller.IsRunning(), d.parker.IsRetry()
	for _, listen := range d.Listeners {
		listen(d.Ctx, r)
	}
}
