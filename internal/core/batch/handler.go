package batch

import (
	"context"
	"sync"
	"sync/atomic"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
	"github.com/watermill-idempotency/idempotency/internal/core/inbound"
	"github.com/watermill-idempotency/idempotency/internal/core/logs"
	"github.com/watermill-idempotency/idempotency/internal/core/stacks"
)

// oneByOne begins each log line that says why a handler gets no batches.
const oneByOne = "idempotency: the batch handler gets its events one by one; "

// Handler is a function of AddBatchHandler, with the events that wait for it.
type Handler struct {
	// IsOrdered lets a batch have several events of one ordering key.
	IsOrdered bool

	name   string
	handle func(msgs []*message.Message) error
	// routerLogger gets the line about a missing middleware. It is nil for the default.
	routerLogger watermill.LoggerAdapter

	queue queue
	// singles has an element for each attempt that runs outside of the queue.
	singles     chan struct{}
	makeSingles sync.Once
	// isUnsupported reports whether the store has refused to claim batches.
	isUnsupported atomic.Bool
	// hadDuplicates describes the last batch.
	hadDuplicates atomic.Bool
	hasStarted    atomic.Bool
	logWiring     sync.Once
}

// NewHandler returns a handler that has no events yet.
func NewHandler(name string, handle func(msgs []*message.Message) error, routerLogger watermill.LoggerAdapter) *Handler {
	// A router without a logger must not hide that its handler is unprotected.
	if routerLogger == (watermill.NopLogger{}) {
		routerLogger = nil
	}
	return &Handler{name: name, handle: handle, routerLogger: routerLogger}
}

// HandleAlone is the router's handler. It gets the events that no batch has settled.
func (h *Handler) HandleAlone(msg *message.Message) error {
	if ctx := msg.Context(); !inbound.ArrivalOf(msg).HasTriedBatch.Load() {
		h.logWiring.Do(func() { h.logWrongWiring(ctx) })
	}
	return h.handle([]*message.Message{msg})
}

func (h *Handler) logWrongWiring(ctx context.Context) {
	if c := handlerctx.From(ctx); c.IsRunning() {
		c.Logger.Error(logs.Mistake(logs.OneByOne, oneByOne+"use Install in place of Middleware"), nil,
			watermill.LogFields{"handler": h.name, "subscriber": c.Key.SubscriberID})
		return
	}
	if handlerctx.HasScope(ctx, handlerctx.LeftOut) {
		return
	}
	logs.To(h.routerLogger).ErrorContext(ctx, logs.Mistake(logs.BatchWithoutMiddleware, "idempotency: the batch handler has no middleware, so it may process an event twice; call Install"),
		"handler", h.name)
}

// Middleware lets the delivery of each message find the handler. It must run outside of the transaction, as it does with Install.
func (h *Handler) Middleware(next message.HandlerFunc) message.HandlerFunc {
	// The router keeps middleware under the handler's name, so it also applies this one to a successor with that name.
	if h.hasStarted.Swap(true) {
		return next
	}
	return func(msg *message.Message) ([]*message.Message, error) {
		stacks.GrowForBatch()
		// An outer Retry may call again.
		if HandlerOf(msg.Context()) != h {
			c := &handlerContext{Context: msg.Context(), handler: h}
			if h.IsOrdered {
				c.place = newPlace(inbound.Received(c))
			}
			msg.SetContext(c)
		}
		return next(msg)
	}
}

type handlerContext struct {
	context.Context //nolint:containedctx // It is a context itself.
	handler         *Handler
	place           *place
}

type handlerKey struct{}

// Value implements context.Context.
func (c *handlerContext) Value(key any) any {
	if key == (handlerKey{}) {
		return c
	}
	return c.Context.Value(key)
}

// HandlerOf returns nil unless the message with that context is for a batch handler.
func HandlerOf(ctx context.Context) *Handler {
	if c := contextOf(ctx); c != nil {
		return c.handler
	}
	return nil
}

func contextOf(ctx context.Context) *handlerContext {
	// An in-memory broker may pass on the context of the handler that published the message.
	if c, ok := ctx.Value(handlerKey{}).(*handlerContext); ok && inbound.IsSameArrival(c.Context, ctx) {
		return c
	}
	return nil
}
