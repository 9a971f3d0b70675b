package inbound

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
	"github.com/watermill-idempotency/idempotency/internal/core/limits"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
)

// Deadlines decides when the contexts of a delivery end. The broker, the router and outer middleware each have a deadline.
type Deadlines struct {
	// Ctx ends when the broker wants the message back. handlerCtx stays alive after the broker's ack deadline.
	Ctx, handlerCtx context.Context //nolint:containedctx // They last as long as the delivery.
	arrival         *Arrival
	maxHold         time.Duration
	slow            SlowHandlers
}

// SlowHandlers learns of handlers that outlast the broker's deadline.
type SlowHandlers interface {
	SlowHandler(handler, subscriberID string)
}

// Deadlines derives two contexts from ctx, one for the delivery and one for its handler. Call cancel when the delivery ends.
// caller is nil unless the handler is nested in another.
func (a *Arrival) Deadlines(ctx context.Context, caller *handlerctx.Context, maxHold time.Duration, slow SlowHandlers) (Deadlines, context.CancelFunc) {
	delivery, handler, cancel := a.contexts(ctx, caller)
	return Deadlines{Ctx: delivery, handlerCtx: handler, arrival: a, maxHold: maxHold, slow: slow}, cancel
}

// Timeout returns the duration of an outer middleware.Timeout, or 0.
func (d *Deadlines) Timeout() time.Duration { return d.arrival.timeout }

// contexts returns two contexts with the values of ctx. The one of the delivery ends when the broker wants the message back, and
// the one of its handler does not. Both ignore the timeout of outer middleware, which must not end the hold of a message.
func (a *Arrival) contexts(ctx context.Context, caller *handlerctx.Context) (delivery, handler context.Context, cancel context.CancelFunc) {
	if a.outer == nil {
		return ctx, ctx, func() {}
	}
	if ctx == a.outer {
		return a.Ctx, ctx, func() {}
	}
	if deadline, ok := ctx.Deadline(); ok {
		// The first call sets the timeout, because an outer Retry may call again when little time is left.
		if a.timeout == 0 {
			// The timeout counts from the arrival, because an outer Throttle may have used most of it.
			a.timeout = deadline.Sub(a.At)
		}
		ctx = context.WithoutCancel(ctx)
	}
	if ctx.Done() == nil && caller == nil {
		return endingContext{ctx, a.Ctx}, ctx, func() {}
	}
	delivery, end := context.WithCancel(ctx)
	stop := context.AfterFunc(a.Ctx, func() {
		// A nested handler is part of its caller's work, so it may still begin during the caller's grace.
		if caller != nil {
			<-caller.Done()
		}
		end()
	})
	return delivery, ctx, func() { stop(); end() }
}

// IsRecalled reports whether Ctx ended because the broker wants the message back. Without Install, a deadline may also be that of
// outer middleware.
func (d *Deadlines) IsRecalled() bool {
	return errors.Is(d.Ctx.Err(), context.Canceled) || d.Ctx.Err() != nil && d.arrival.outer != nil
}

// AttemptContext returns the context of a claim, and onClaimed returns that of its handler. Each gets the whole timeout, so that
// neither an outage nor the wait for a connection uses up the handler's time.
func (d *Deadlines) AttemptContext(subscriberID string) (claiming context.Context, onClaimed func() context.Context, cancel func()) {
	if d.arrival.outer == nil {
		return d.withoutInstall()
	}
	ctx, outlast, end := d.untimed(subscriberID)
	timeout := d.arrival.timeout
	if timeout <= 0 {
		return ctx, func() context.Context { outlast(); return ctx }, end
	}
	claiming, stopClaiming := context.WithTimeout(ctx, timeout)
	stopHandling := func() {}
	return claiming, func() (handling context.Context) {
		outlast()
		handling, stopHandling = context.WithTimeout(ctx, timeout) //nolint:gosec // The returned cancel calls it.
		return handling
	}, func() { stopHandling(); stopClaiming(); end() }
}

// withoutInstall knows only the message's deadline, so it moves that by the time that the claim took. It cannot see the router, so
// each cancellation of a router's message may be a shutdown.
func (d *Deadlines) withoutInstall() (claiming context.Context, onClaimed func() context.Context, cancel func()) {
	deadline, isTimed := d.Ctx.Deadline()
	left, stop := time.Until(deadline), func() {}
	// A nested handler shares the grace of its caller.
	hasGrace := d.Ctx.Done() != nil && message.HandlerNameFromCtx(d.Ctx) != "" && handlerctx.From(d.Ctx) == nil
	return d.Ctx, func() context.Context {
		if !isTimed && !hasGrace || d.IsRecalled() {
			return d.Ctx
		}
		handling, end := detached(d.Ctx, isTimed, left)
		detach := context.AfterFunc(d.Ctx, func() {
			if hasGrace && !isRevoked(d.Ctx) { //nolint:contextcheck // Only the broker's context has the cause.
				wait.Sleep(handling, limits.ShutdownGrace)
			}
			if d.IsRecalled() {
				end()
			}
		})
		stop = func() { detach(); end() }
		return handling
	}, func() { stop() }
}

// detached returns a context with the values of ctx that does not end with it.
func detached(ctx context.Context, isTimed bool, timeout time.Duration) (context.Context, context.CancelFunc) {
	if isTimed {
		return context.WithTimeout(context.WithoutCancel(ctx), timeout)
	}
	return context.WithCancel(context.WithoutCancel(ctx))
}

// untimed returns a context that ends when the broker wants the message back, until outlast is called. The handler may take longer than
// that, because the redelivery waits for the claim and is a duplicate.
func (d *Deadlines) untimed(subscriberID string) (ctx context.Context, outlast, cancel func()) {
	handling, end := context.WithCancel(d.handlerCtx)
	var outlasts atomic.Bool
	stop := context.AfterFunc(d.Ctx, func() {
		if outlasts.Load() {
			d.outlastBroker(handling, subscriberID)
		}
		end()
	})
	// AfterFunc runs in the background, so a quick claim could overtake it.
	endIfRecalled := func() {
		if d.Ctx.Err() != nil {
			end()
		}
	}
	endIfRecalled()
	return handling, func() { outlasts.Store(true); endIfRecalled() }, func() { stop(); end() }
}

// Within returns a context with the values of this message, for a handler that shares the attempt of another.
func (d *Deadlines) Within(attempt context.Context) context.Context {
	return endingContext{d.handlerCtx, attempt}
}

// outlastBroker waits until the handler has returned, or has had the grace of a shutdown or the longest hold.
func (d *Deadlines) outlastBroker(handling context.Context, subscriberID string) {
	if isRevoked(d.arrival.Ctx) { //nolint:contextcheck // Only the broker's context has the cause.
		return
	}
	// A closing router may end the message's context first. So the log line waits a moment, and a short hold does not cut the grace.
	noticed, limit := time.After(limits.Noticeable), time.After(max(d.maxHold, limits.ShutdownGrace))
	for {
		select {
		case <-noticed:
			if !d.arrival.Pause.IsOn() && !wait.IsClosed(d.arrival.Closing) {
				d.slow.SlowHandler(message.HandlerNameFromCtx(handling), subscriberID)
			}
		case <-handling.Done():
			return
		case <-d.arrival.overdue:
			return
		case <-limit:
			return
		}
	}
}
