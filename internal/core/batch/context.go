package batch

import (
	"context"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
	"github.com/watermill-idempotency/idempotency/internal/core/inbound"
)

// messageContextKey is the context key for a [messageContext]. [Handler.Middleware] sets it. The
// delivery, install and idempotencytest packages read it through [HandlerOf], and this package also
// reads it through positionOf. It can't be an argument because Watermill passes nothing but the
// message from one middleware to the next.
type messageContextKey struct{}

// messageContext marks a message as being meant for a batch handler.
type messageContext struct {
	context.Context //nolint:containedctx // It is a context itself.

	handler  *Handler
	position *position
}

// Value implements [context.Context].
func (c *messageContext) Value(key any) any {
	if key == (messageContextKey{}) {
		return c
	}
	return c.Context.Value(key)
}

// attachTo marks msg as being meant for this handler.
func (h *Handler) attachTo(msg *message.Message) {
	ctx := &messageContext{Context: msg.Context(), handler: h}
	if h.IsOrdered {
		ctx.position = newPosition(inbound.Received(ctx))
	}
	msg.SetContext(ctx)
}

// HandlerOf returns the batch handler that the message with this context is meant for, or nil if
// there is none.
func HandlerOf(ctx context.Context) *Handler {
	c := messageContextOf(ctx)
	if c == nil {
		return nil
	}
	return c.handler
}

// positionOf returns the position of the message with this context, or nil if it has none.
func positionOf(ctx context.Context) *position {
	c := messageContextOf(ctx)
	if c == nil || c.position == nil {
		return nil
	}

	// A message that a handler created may have inherited the key queue of that handler's own
	// message, and must not use it.
	if handlerctx.Carried(ctx) != nil {
		return nil
	}
	return c.position
}

func messageContextOf(ctx context.Context) *messageContext {
	c, ok := ctx.Value(messageContextKey{}).(*messageContext)
	if !ok {
		return nil
	}

	// An in-memory broker can pass on the context of the handler that published the message, in
	// which case the value describes a different message.
	if !inbound.IsSameArrival(c.Context, ctx) {
		return nil
	}
	return c
}
