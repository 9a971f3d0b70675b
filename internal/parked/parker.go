package parked

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/core/fault"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
)

// ErrBehind ends an attempt before its handler.
var ErrBehind = errors.New("an earlier event with the same ordering key is parked")

// ErrAskAgain comes from [Parker.Park] if the event should have another attempt at once, for example because its key may be open by now.
var ErrAskAgain = errors.New("the ordering key may have no parked events by now")

// Parker takes the steps that parking adds to one delivery. The zero value is for a subscriber without parking, and does nothing.
type Parker struct {
	ticket Hooks
	// gate belongs to the last claim.
	gate *Gate
	// isAdmitted reports whether the last attempt reached the handler, whose errors may wrap the refusals of other events.
	isAdmitted bool
	// identity is the result of [Parker.Identity].
	identity *event.Claim
}

// HaveSameHooks reports whether two contexts lead to one ticket, or both to none.
func HaveSameHooks(a, b context.Context) bool { return a.Value(HooksKey{}) == b.Value(HooksKey{}) }

// NewParker takes the message's own ticket, if it has one.
func NewParker(ctx context.Context, msg *message.Message) Parker {
	ticket, ok := ctx.Value(HooksKey{}).(Hooks)
	if !ok || !ticket.Begin(msg) {
		return Parker{}
	}
	p := Parker{ticket: ticket}
	// A message that had no event ID may get one from its correction.
	if original := ticket.Retry(); original != nil && original.IsCorrected && original.EventID != "" {
		p.identity = &event.Claim{Key: event.Key{EventID: original.EventID}, Fingerprint: original.Fingerprint}
	}
	return p
}

// Identity returns the event ID and the fingerprint to claim with, or nil if they come from the message. A corrected event has those
// of its original, so that a later copy of the original is a duplicate.
func (p *Parker) Identity() *event.Claim { return p.identity }

// End gives the ticket back when the middleware returns.
func (p *Parker) End(isProcessed bool) {
	if p.CanPark() {
		p.ticket.End(isProcessed)
	}
}

// CanPark reports whether the subscriber parks events.
func (p *Parker) CanPark() bool { return p.ticket != nil }

// IsRetry reports whether the message comes from the table.
func (p *Parker) IsRetry() bool { return p.CanPark() && p.ticket.Retry() != nil }

// Waited returns the time in the table that does not count for the replay horizon. If the event may have had a claim, that has aged
// meanwhile.
func (p *Parker) Waited() time.Duration {
	if !p.IsRetry() || p.ticket.Retry().IsAside || p.ticket.Retry().DespiteClaim {
		return 0
	}
	return p.ticket.Retry().Waited
}

// NotPublished returns the function that gets the error of a retry's publisher. It returns nil if the message comes from the broker.
func (p *Parker) NotPublished() func(err error) {
	if !p.IsRetry() {
		return nil
	}
	return p.ticket.NotPublished
}

// NewAttempt forgets how far the last attempt got.
func (p *Parker) NewAttempt() { p.isAdmitted = false }

// AwaitPermit waits until an attempt may take its claim. The caller must call done, even after an error.
func (p *Parker) AwaitPermit(ctx context.Context, c event.Claim) (done func(), err error) {
	if !p.CanPark() {
		return func() {}, nil
	}
	done, err = p.ticket.AwaitPermit(ctx, c.SubscriberID)
	// A conflict never reaches the handler, and a person needs the ID under which it was refused.
	if err != nil || !p.IsRetry() || p.ticket.Retry().isConflict() {
		return done, err
	}
	return done, p.ticket.Identify(ctx, c.EventID, c.Fingerprint)
}

// WithGate lets the claim ask whether the key has parked events.
func (p *Parker) WithGate(ctx context.Context) context.Context {
	if p.ticket == nil {
		return ctx
	}
	return WithGate(ctx, p.NewGate())
}

// NewGate returns the gate that [Parker.Admit] reads after the next claim. It returns nil without parking.
func (p *Parker) NewGate() *Gate {
	if p.CanPark() {
		p.gate = p.ticket.Gate()
	}
	return p.gate
}

// IsOutdated reports whether the last claim has found that the row of this retry has changed or is gone.
func (p *Parker) IsOutdated() bool { return p.gate != nil && p.gate.IsOutdated }

// Admit returns an error if the handler must not get the event, although its claim was free.
func (p *Parker) Admit(retention *time.Duration) error {
	if p.ticket == nil {
		return nil
	}
	retry := p.ticket.Retry()
	switch {
	case !p.gate.IsAnswered:
		return fmt.Errorf("%w: the middleware and parking have different stores; give both the same one", fault.ErrSetup)
	// A conflict must not run as a new event after the retention.
	case retry != nil && retry.isConflict():
		return fmt.Errorf("%w: the first event's claim is gone; look up this one on the operator page for the next steps", fault.ErrConflict)
	// Within the retention, a missing claim means that a person wants the event processed again.
	case retry != nil && retry.DespiteClaim && retention != nil && retry.Waited >= *retention:
		return fmt.Errorf("%w: its handler has committed before, and its claim is gone; check its effects, and discard it", fault.ErrTooOld)
	case p.gate.IsClosed && retry == nil:
		return ErrBehind
	}
	p.isAdmitted = true
	return nil
}

// Park stores an event that has failed with cause, and returns what it waits for.
func (p *Parker) Park(ctx context.Context, c event.Claim, kind fault.Kind, cause error, logger watermill.LoggerAdapter) (State, error) {
	ctx, cancel := wait.Detached(ctx)
	defer cancel()
	verdict := decide(c, kind, cause, p.isAdmitted)
	verdict.Logger = logger
	// The correction may have spoiled the event's time. The event keeps its place, so that the person can correct it again.
	if p.IsRetry() && p.ticket.Retry().IsCorrected && errors.Is(cause, fault.ErrTooOld) {
		verdict.IsAside = false
	}
	state, err := p.ticket.Park(ctx, verdict)
	if !errors.Is(err, ErrClaimed) || p.gate != nil {
		return state, err
	}
	// The message has failed before its claim. The function of WithFingerprint may do that for each copy of an event that was
	// corrected or discarded, so the next attempt leaves it out.
	if p.identity == nil {
		p.identity = &c
		return "", ErrAskAgain
	}
	// The message would never be recognised as a duplicate, so it is kept like a conflict.
	verdict.IsAside, verdict.DespiteClaim = true, true
	return p.ticket.Park(ctx, verdict)
}

// IsFull reports whether an error of [Parker.Park] means that there is no room.
func IsFull(err error) bool { return errors.Is(err, ErrFull) || errors.Is(err, ErrTooLarge) }

// decide says what the event waits for.
func decide(c event.Claim, kind fault.Kind, err error, isAdmitted bool) Verdict {
	v := Verdict{
		SubscriberID: c.SubscriberID, EventID: c.EventID, Fingerprint: c.Fingerprint,
		State: Retrying, Err: err, IsUnclear: kind == fault.Unclear,
	}
	// The database may be unable to store the ID, for example because of its encoding.
	if errors.Is(err, fault.ErrInvalidKey) && !isAdmitted {
		v.EventID = ""
	}
	switch {
	case errors.Is(err, ErrBehind):
		v.State = Behind
	case kind == fault.Service, kind == fault.Database, kind == fault.Setup:
		v.State = Unavailable
	case errors.Is(err, fault.ErrHalfDone):
		v.State, v.DespiteClaim = Stuck, true
	case errors.Is(err, fault.ErrUnpublishable):
		v.DespiteClaim = true
	// The key stays open, because a replay of old events would otherwise close every key.
	case kind == fault.Message && !isAdmitted:
		v.State, v.IsAside, v.DespiteClaim = Stuck, true, errors.Is(err, fault.ErrConflict)
	// An uncertain call keeps its retries, so the event goes on by itself once the call is settled.
	case errors.Is(err, fault.ErrPermanent), kind == fault.Message && !errors.Is(err, fault.ErrUncertain):
		v.State = Stuck
	}
	return v
}
