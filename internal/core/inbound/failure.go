package inbound

import (
	"context"
	"maps"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
)

// RememberHalfDone saves the error of a handler that committed part of its work, for
// [Arrival.FinalError]. Another attempt would either repeat those writes or be skipped as a
// duplicate.
func (a *Arrival) RememberHalfDone(err error) {
	a.halfDoneErr = err
}

// RememberPermanent saves an error that no retry can fix, for [Arrival.FinalError]. The error only
// applies to the given event, because outer middleware may split one message into several.
func (a *Arrival) RememberPermanent(eventID string, err error) {
	a.permanentErr = err
	a.permanentEventID = eventID
}

// RememberAcked saves the error of an event that failed after an early ack, for
// [Arrival.FinalError]. Most subscribers cancel an acked message's context. That would stop an
// outer Retry if [Receive] didn't hide it, so the handler must not get extra attempts.
func (a *Arrival) RememberAcked(eventID string, err error) {
	a.ackedErr = err
	a.ackedEventID = eventID
}

// FinalError returns the saved error to give an outer Retry that calls again, or nil if the event
// may have another attempt. It only calls eventID if an event's error has been saved.
func (a *Arrival) FinalError(eventID func() string) error {
	if a.permanentErr != nil && eventID() == a.permanentEventID {
		return a.permanentErr
	}
	if a.ackedErr != nil && a.Ctx.Err() != nil && eventID() == a.ackedEventID {
		return a.ackedErr
	}
	return a.halfDoneErr
}

// Callbacks are an event's OnFinalFailure callbacks, which have failed but may have another attempt.
type Callbacks struct {
	EventID string

	// Run is the handler's last run, which registered the callbacks and then failed with Cause.
	Run   *handlerctx.Context
	Cause error
}

// RememberCallbacks lets an outer Retry that calls again retry the callbacks, rather than get the
// handler's permanent error. It calls release, which may be nil, once no such call can come.
func (a *Arrival) RememberCallbacks(callbacks Callbacks, release func()) {
	a.permanentErr = nil
	a.callbacks = &callbacks
	if release != nil {
		a.AfterReply(release)
	}
}

// AfterReply calls fn once a failed message has been acked or nacked, after which no outer Retry can
// call again.
func (a *Arrival) AfterReply(fn func()) {
	// Without Install, the next call gets a new Arrival, and the message may never be acked.
	if !a.isInstalled() {
		fn()
		return
	}

	go func() {
		defer fn()

		select {
		case <-a.Msg.Acked():
		case <-a.Msg.Nacked():
		}
	}()
}

// TakeCallbacks returns and forgets the callbacks that were saved for the event, or nil if there are
// none. It only calls eventID if some have been saved.
func (a *Arrival) TakeCallbacks(eventID func() string) *Callbacks {
	callbacks := a.callbacks
	if callbacks == nil || eventID() != callbacks.EventID {
		return nil
	}

	a.callbacks = nil
	return callbacks
}

// PrepareDeadLetter gets a failed message ready for an outer PoisonQueue, which writes to the
// message's metadata and publishes it with its context. isInHandler reports whether that context
// comes from another protected handler, in which case it's left alone.
func (a *Arrival) PrepareDeadLetter(msg *message.Message, isInHandler bool) {
	a.prepareMetadata(msg)

	isOnRouter := message.HandlerNameFromCtx(msg.Context()) != ""
	if isOnRouter && !isInHandler {
		a.detachContext(msg)
	}
}

// prepareMetadata adds the Kafka record's position to msg, and replaces nil metadata, which
// PoisonQueue can't write to.
func (a *Arrival) prepareMetadata(msg *message.Message) {
	position := positionOf(a.Ctx)
	if msg.Metadata == nil || position != nil {
		metadata := message.Metadata{}
		maps.Copy(metadata, msg.Metadata)
		maps.Copy(metadata, position)
		msg.Metadata = metadata
	}
}

// detachContext keeps msg's context from being canceled before its dead letter is published.
func (a *Arrival) detachContext(msg *message.Message) {
	ctx := msg.Context()

	// Middleware such as Timeout cancels its context on the way out, before PoisonQueue publishes.
	// With Install, any cancelable context must have come from such middleware. Without it, the
	// subscriber cancels the context after an early ack.
	_, hasDeadline := ctx.Deadline()
	mayBeCanceled := hasDeadline || (ctx.Done() != nil && (a.isInstalled() || a.IsAcked()))
	if mayBeCanceled {
		msg.SetContext(deadLetterContext{Context: context.WithoutCancel(ctx), original: ctx})
	}
}

// deadLetterContext is a failed message's context with the cancellation removed. If an outer Retry
// calls again, [RestoreArrival] puts the original back.
type deadLetterContext struct {
	context.Context //nolint:containedctx // It is a context itself.

	original context.Context //nolint:containedctx // It is a context itself.
}
