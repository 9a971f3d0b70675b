package idempotency

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// This file has the steps that a delivery adds for a subscriber of package parking.

var (
	errBehind     = errors.New("an earlier event with the same key is parked")
	errSharedName = errors.New("another handler got its parked event; give each its own name in Lot.Subscriber, or restore the subscriber ID")
)

const roomToPark stallReason = "room in the parking lot"

// parkingState is zero for the messages of other subscribers.
type parkingState struct {
	ticket parked.Ticket
	// gate belongs to the last claim.
	gate *parked.Gate
	// isAdmitted reports whether the last attempt reached the handler, whose errors may wrap the refusals of other events.
	isAdmitted bool
	// waited is the time in the table, which does not count for the replay horizon.
	waited      time.Duration
	isProcessed bool
}

// takeTicket reports whether the message has a ticket of its own. A nested handler sees that of its caller.
func (d *delivery) takeTicket() bool {
	ticket, ok := d.ctx.Value(parked.TicketKey{}).(parked.Ticket)
	if !ok {
		return false
	}
	if outer := txContextFrom(d.ctx); outer != nil && outer.Value(parked.TicketKey{}) == ticket || !ticket.Begin(d.arrival.msg) {
		return false
	}
	d.ticket = ticket
	if retry := ticket.Retry(); retry != nil {
		// The table has the schedule, so no retries in place are left.
		d.retries = d.m.retries
		// If the event may have had a claim, that has aged meanwhile.
		if !retry.IsAside && !retry.DespiteClaim {
			d.waited = retry.Waited
		}
	}
	return true
}

// awaitTicket waits until an attempt may run. The caller must call done, even after an error.
func (d *delivery) awaitTicket() (done func(), err error) {
	// The subscriber that parked the event would never get it, or may have processed it already.
	if retry := d.ticket.Retry(); retry != nil && retry.SubscriberID != d.claim.SubscriberID {
		return func() {}, fmt.Errorf("subscriber %q: %w", retry.SubscriberID, errSharedName)
	}
	return d.ticket.Turn(d.ctx)
}

// withGate lets the claim ask whether the key has parked events.
func (d *delivery) withGate(ctx context.Context) context.Context {
	if d.ticket == nil {
		return ctx
	}
	d.gate = d.ticket.Gate()
	return parked.WithGate(ctx, d.gate)
}

// checkGate returns an error if the handler must not get the event, although its claim was free.
func (d *delivery) checkGate() error {
	if d.ticket == nil {
		return nil
	}
	retry := d.ticket.Retry()
	switch {
	case !d.gate.IsAnswered:
		return fmt.Errorf("%w: the middleware and the parking lot have different stores; give both the same one", ErrSetup)
	// A conflict must not run as a new event after the retention.
	case retry != nil && retry.IsAside && retry.DespiteClaim:
		return fmt.Errorf("%w: the first event's claim is gone; discard this one, or publish it with a new ID", ErrConflict)
	// Within the retention, a missing claim means that a person wants the event processed again.
	case retry != nil && retry.DespiteClaim && d.m.retention != nil && retry.Waited >= *d.m.retention:
		return fmt.Errorf("%w: its handler has committed before, and its claim is gone; check its effects, and discard it", ErrTooOld)
	case d.gate.IsClosed && retry == nil:
		return errBehind
	}
	d.isAdmitted = true
	return nil
}

// mayPark reports whether the event is parked when no attempt follows in place.
func (d *delivery) mayPark(fault Fault, err error) bool {
	if d.ticket == nil {
		return false
	}
	// After its longest hold, a retry has no broker to go back to.
	isHeldRetry := d.ticket.Retry() != nil && d.ctx.Err() == nil
	return d.isFinal(fault, err) || (fault == faultService || isHeldRetry) && !isClosed(d.msg.Nacked())
}

// park stores the event, so that the router can ack it. If that fails, park holds the message and reports whether another attempt
// follows. The key or the handler may have recovered by then.
func (d *delivery) park(fault Fault, cause error) (mayRetry bool, err error) {
	if d.failedSince.IsZero() {
		d.failedSince = time.Now()
	}
	for n := d.result.Attempt; ; n++ {
		state, err := d.saveVerdict(d.verdict(fault, cause))
		if err == nil {
			d.reportParked(state, fault, cause)
			return false, nil
		}

		err = fmt.Errorf("cannot park the event: %w; its own error: %s", err, cause.Error())
		mayRetry = d.waitToPark(err, retryAfter(cause), n)
		switch {
		case !errors.Is(cause, errHalfDone) && mayRetry:
			return true, nil
		case !errors.Is(cause, errHalfDone):
			d.nack(err)
			return false, nil
		// Another attempt or a redelivery would hide a half-done event as a duplicate.
		case !mayRetry:
			return false, d.fail(fault, cause)
		}
	}
}

func (d *delivery) saveVerdict(v parked.Verdict) (parked.State, error) {
	ctx, cancel := detached(d.ctx)
	defer cancel()
	state, err := d.ticket.Park(ctx, v)
	// A message that fails before its claim would never be recognised as a duplicate, so it is kept like a conflict.
	if errors.Is(err, parked.ErrClaimed) && d.gate == nil {
		v.IsAside, v.DespiteClaim = true, true
		return d.ticket.Park(ctx, v)
	}
	return state, err
}

// verdict decides what the event waits for.
func (d *delivery) verdict(fault Fault, err error) parked.Verdict {
	v := parked.Verdict{
		SubscriberID: d.claim.SubscriberID, EventID: d.claim.EventID, Fingerprint: d.claim.Fingerprint,
		State: parked.Retrying, Err: shorten(err), RetryAfter: retryAfter(err),
	}
	switch {
	case errors.Is(err, errBehind):
		v.State = parked.Behind
	case fault == faultService, fault == FaultDatabase, fault == faultSetup:
		v.State = parked.Unavailable
	case errors.Is(err, errHalfDone):
		v.State, v.DespiteClaim = parked.Stuck, true
	case errors.Is(err, ErrUnpublishable):
		v.DespiteClaim = true
	// The key stays open, because a replay of old events would otherwise close every key.
	case fault == faultMessage && !d.isAdmitted:
		v.State, v.IsAside, v.DespiteClaim = parked.Stuck, true, errors.Is(err, ErrConflict)
	// An uncertain call keeps its retries, so the event goes on by itself once the call is settled.
	case errors.Is(err, ErrPermanent), fault == faultMessage && !errors.Is(err, ErrUncertain):
		v.State = parked.Stuck
	}
	return v
}

// reportParked logs an error only if the event needs a person. Package parking logs an outage once for all its events.
func (d *delivery) reportParked(state parked.State, fault Fault, err error) {
	d.stopWaiting()
	d.m.redeliveries.forget(d.claim.Key)
	d.result.IsParked = true
	switch state {
	case parked.Behind, parked.Unavailable:
		d.report(Returned, err)
		return
	case parked.Retrying:
		d.m.logger.Info("idempotency: event failed and is parked for a retry", d.fields().Add(watermill.LogFields{"err": err.Error()}))
	case parked.Stuck:
		d.m.logger.Error("idempotency: event failed and is parked for a person; retry or discard it", err, d.fields())
	}
	d.report(outcomeOf(fault, err), err)
}

// waitToPark waits after the nth failure to park, and reports whether the message may still be held.
func (d *delivery) waitToPark(err error, wait time.Duration, n int) bool {
	reason := anotherSystem
	if errors.Is(err, parked.ErrFull) || errors.Is(err, parked.ErrTooLarge) {
		reason = roomToPark
		d.waitFor(reason, err)
	}
	if !d.hold(reason, d.failedSince, err) {
		return false
	}
	d.report(Retried, err)
	return d.pauseWithinHold(wait, n)
}
