// Package inbound follows a message as the broker sees it, whatever outer middleware does to the message and its context.
package inbound

import (
	"context"
	"maps"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/compat"
	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
)

// Arrival is a message as it came from the broker. Outer middleware may have replaced it by a copy, which the router does not
// ack, or changed its context.
type Arrival struct {
	Msg *message.Message
	// Ctx ends when the broker wants the message back.
	Ctx context.Context //nolint:containedctx // It lasts as long as the message.
	At  time.Time
	// Subscription has given the message to [Receive]. It is nil without Install.
	Subscription Subscription
	Shutdown
	// Pause is nil unless the handler obeys pauses.
	Pause *pause.Switch
	// HasTriedBatch lasts over the calls of an outer Retry, so that a bad event breaks only one batch.
	HasTriedBatch atomic.Bool
	// HasRetried reports whether an error of the handler has used a retry, in any call of an outer Retry.
	HasRetried atomic.Bool
	// HasFailed reports whether an outer Retry has got an error for the message before.
	HasFailed atomic.Bool

	// outer is the context that outer middleware gets. It is nil without Install.
	outer context.Context //nolint:containedctx // It lasts as long as the message.
	// timeout is that of an outer middleware.Timeout, or 0.
	timeout time.Duration

	// halfDone is the answer to an outer Retry after [fault.ErrHalfDone]. Another attempt would repeat its writes or be a duplicate.
	halfDone error
	// permanent is the answer to an outer Retry after a permanent error of the event permanentID.
	permanent   error
	permanentID string
}

// Subscription is where a message came from.
type Subscription interface {
	// SubscriberID returns the subscriber ID of a handler.
	SubscriberID(handler string) (string, error)
	// Delivered is called after each delivery that had a subscriber ID.
	Delivered(ctx context.Context, subscriberID string)
}

type arrivalKey struct{}

func newArrival(msg *message.Message) *Arrival {
	return &Arrival{Msg: msg, Ctx: msg.Context(), At: time.Now()}
}

// Receive records the arrival of a message, and gives outer middleware a context that does not end. Otherwise middleware.Retry returns
// an error without calling this middleware when the router closes, and PoisonQueue takes a healthy message.
func Receive(ctx context.Context, subscription Subscription, shutdown Shutdown, msg *message.Message) {
	if a, ok := msg.Context().Value(arrivalKey{}).(*Arrival); ok && a.Msg == msg {
		return
	}
	a := newArrival(msg)
	a.Subscription, a.Shutdown, a.Pause = subscription, shutdown, pause.From(ctx)
	// The subscriber of watermill-redisstream resends a copy without a context.
	if a.Ctx.Done() == nil {
		a.Ctx = endingContext{a.Ctx, ctx}
	}
	a.outer = context.WithValue(context.WithoutCancel(a.Ctx), arrivalKey{}, a)
	msg.SetContext(a.outer) //nolint:contextcheck // The message has its own context.
}

// endingContext has the values of one context and ends with another.
type endingContext struct {
	values          context.Context //nolint:containedctx // It is a context itself.
	context.Context                 //nolint:containedctx // It is a context itself.
}

// Value implements context.Context.
func (c endingContext) Value(key any) any { return c.values.Value(key) }

// AfterFunc saves package context a goroutine for each context that is derived from c.
func (c endingContext) AfterFunc(f func()) (stop func() bool) { return context.AfterFunc(c.Context, f) }

// ArrivalOf returns the arrival that [Receive] has recorded, or else a new one. It undoes [Arrival.PrepareDeadLetter], so call it
// before you read the message's context.
func ArrivalOf(msg *message.Message) *Arrival {
	if failed, ok := msg.Context().(deadLetterContext); ok {
		msg.SetContext(failed.timed)
	}
	if a := Received(msg.Context()); a != nil {
		return a
	}
	return newArrival(msg)
}

// Received returns the arrival that [Receive] has recorded for the message that ctx belongs to, or nil.
func Received(ctx context.Context) *Arrival {
	a, ok := ctx.Value(arrivalKey{}).(*Arrival)
	// An in-memory broker may pass on the context, and so the arrival, of the handler that published the message.
	if !ok || message.HandlerNameFromCtx(a.Ctx) != message.HandlerNameFromCtx(ctx) { //nolint:contextcheck // It only compares values.
		return nil
	}
	return a
}

// IsSameArrival reports whether two contexts belong to one message from the broker.
func IsSameArrival(a, b context.Context) bool { return a.Value(arrivalKey{}) == b.Value(arrivalKey{}) }

// IsAcked reports whether the broker has its ack already.
func (a *Arrival) IsAcked() bool { return wait.IsClosed(a.Msg.Acked()) }

// IsNacked reports whether the message has gone back to the broker.
func (a *Arrival) IsNacked() bool { return wait.IsClosed(a.Msg.Nacked()) }

// MayExit reports whether the router could close without another call of its publisher's Close, which waits for background work.
func (a *Arrival) MayExit(ctx context.Context) bool {
	if a.Closing == nil {
		return message.HandlerNameFromCtx(ctx) != ""
	}
	return wait.IsClosed(a.Closing) || compat.HasNilPublisher(ctx)
}

// RememberHalfDone saves the error of a handler that committed part of its work. If an outer Retry passes the message on again,
// [Arrival.FinalError] returns this error, so that the handler does not repeat those writes.
func (a *Arrival) RememberHalfDone(err error) { a.halfDone = err }

// RememberPermanent saves an error that no retry can cure, for [Arrival.FinalError]. It applies to one event only, because outer
// middleware may split a message into several.
func (a *Arrival) RememberPermanent(eventID string, err error) {
	a.permanent, a.permanentID = err, eventID
}

// FinalError returns the error that an outer Retry gets again without another attempt, or nil.
func (a *Arrival) FinalError(eventID func() string) error {
	if a.permanent != nil && eventID() == a.permanentID {
		return a.permanent
	}
	return a.halfDone
}

// deadLetterContext never ends. If an outer Retry calls again, the message gets its timed context back.
type deadLetterContext struct {
	context.Context                 //nolint:containedctx // It is a context itself.
	timed           context.Context //nolint:containedctx // It is a context itself.
}

// PrepareDeadLetter makes the message fit for PoisonQueue, which writes to its metadata and publishes with its context.
// middleware.Timeout would leave that context cancelled.
func (a *Arrival) PrepareDeadLetter(msg *message.Message, isInHandler bool) {
	if position := positionOf(a.Ctx); msg.Metadata == nil || position != nil {
		metadata := message.Metadata{}
		maps.Copy(metadata, msg.Metadata)
		maps.Copy(metadata, position)
		msg.Metadata = metadata
	}
	ctx := msg.Context()
	_, isTimed := ctx.Deadline()
	if message.HandlerNameFromCtx(ctx) != "" && !isInHandler && (isTimed || a.outer != nil && ctx.Done() != nil) {
		msg.SetContext(deadLetterContext{context.WithoutCancel(ctx), ctx})
	}
}
