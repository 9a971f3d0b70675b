package delivery

import (
	"bytes"
	"fmt"
	"maps"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/compat"
	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
	"github.com/watermill-idempotency/idempotency/internal/fault"
	"github.com/watermill-idempotency/idempotency/internal/wait"
)

// The handler gets a stand-in for the message. Its call to Ack then can't reach the broker, which
// only gets the router's ack, and its changes can't reach a retry or a dead-letter queue.

// resetStandIn returns the message for the handler's next run. All runs share one stand-in, because
// an OnFinalFailure callback may read its context from the message that the handler got.
func (d *delivery) resetStandIn() *message.Message {
	if d.standIn == nil {
		d.standIn = message.NewMessage("", nil)
	}

	// In-memory brokers redeliver the very same bytes, so the handler needs copies.
	d.standIn.UUID = d.msg.UUID
	d.standIn.Metadata = maps.Clone(d.msg.Metadata)
	d.standIn.Payload = bytes.Clone(d.msg.Payload)
	d.standIn.SetContext(d.msg.Context())

	// After middleware.InstantAck, Nack has to return false as it does on the real message.
	if wait.IsClosed(d.msg.Acked()) {
		d.standIn.Ack()
	}
	return d.standIn
}

// callHandler calls the handler with the stand-in.
func (d *delivery) callHandler(handlerCtx *handlerctx.Context) ([]*message.Message, error) {
	mark := compat.PoisonMarkOf(d.standIn)

	messages, err := d.runner.Guard.Run(handlerCtx, d.next)
	if err == nil && mark.IsRenewedIn(d.standIn) && d.isMarkedByPoisonQueue(handlerCtx) {
		// The dead letter may be in the outbox, where it's about to roll back, so we can't ack.
		return nil, fmt.Errorf("%w, where middleware.PoisonQueue would commit the writes of a failed run; "+
			"add PoisonQueue with AddMiddleware instead of wrapping the handler's function in it, "+
			"and either use Install or add PoisonQueue before the idempotency middleware; the handler's error was: %s",
			fault.ErrInnerMiddleware, compat.PoisonReason(d.standIn))
	}
	return messages, err
}

// isMarkedByPoisonQueue tells middleware.PoisonQueue's mark on the stand-in from one that the handler
// has set to dead-letter its event itself.
func (d *delivery) isMarkedByPoisonQueue(handlerCtx *handlerctx.Context) bool {
	// If the message has lost the handler's context, PoisonQueue goes unseen and records no name.
	hasLostContext := d.handlerName != "" && compat.HasFailedIn(d.standIn, "")

	return handlerCtx.PoisonWatch.HasSeen() || hasLostContext
}

// applyStandIn passes on the handler's nack after a run, or its changes if the run has committed.
func (d *delivery) applyStandIn(isCommitted bool) {
	if wait.IsClosed(d.standIn.Nacked()) {
		d.msg.Nack()
	}

	// Writing to a nacked message would race with the subscriber, which copies it immediately.
	if !isCommitted || wait.IsClosed(d.msg.Nacked()) {
		return
	}

	// Other goroutines may be reading a UUID that the handler doesn't change.
	if d.msg.UUID != d.standIn.UUID {
		d.msg.UUID = d.standIn.UUID
	}
	d.msg.Metadata = d.standIn.Metadata
	d.msg.Payload = d.standIn.Payload
}

// settleStandIn acks or nacks the stand-in when the delivery ends, for any of the handler's
// goroutines that are waiting for that.
func (d *delivery) settleStandIn(isProcessed bool) {
	standIn := d.standIn
	if standIn == nil {
		return
	}
	if isProcessed {
		standIn.Ack()
		return
	}

	d.arrival.AfterReply(func() {
		if d.arrival.IsAcked() {
			standIn.Ack()
		} else {
			standIn.Nack()
		}
	})
}
