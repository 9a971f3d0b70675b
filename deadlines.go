package idempotency

import (
	"context"
	"errors"
	"time"

	"github.com/ThreeDotsLabs/watermill"
)

// This file decides when the contexts of a delivery end. The broker, the router and outer middleware each have a deadline.

// contexts returns two contexts with the values of ctx. The one of the delivery ends when the broker wants the message back, and
// the one of its handler does not. Both ignore the timeout of outer middleware, which must not end the hold of a message.
func (a *arrival) contexts(ctx context.Context) (delivery, handler context.Context, cancel context.CancelFunc) {
	if a.outer == nil {
		return ctx, ctx, func() {}
	}
	if ctx == a.outer {
		return a.ctx, ctx, func() {}
	}
	if deadline, ok := ctx.Deadline(); ok {
		// The first call sets the timeout, because an outer Retry may call again when little time is left.
		if a.timeout == 0 {
			// The timeout counts from the arrival, because an outer Throttle may have used most of it.
			a.timeout = deadline.Sub(a.at)
		}
		ctx = context.WithoutCancel(ctx)
	}
	delivery, end := context.WithCancel(ctx)
	stop := context.AfterFunc(a.ctx, end)
	return delivery, ctx, func() { stop(); end() }
}

// isRecalled reports whether ctx, the first that [arrival.contexts] returned, ended because the broker wants the message back.
// Without Install, a deadline may also be that of outer middleware.
func (a *arrival) isRecalled(ctx context.Context) bool {
	return errors.Is(ctx.Err(), context.Canceled) || ctx.Err() != nil && a.outer != nil
}

// attemptContext returns the context of an attempt. Until onClaimed is called, it ends when the broker wants the message back. The
// handler may take longer than that, because the redelivery waits for the claim and is a duplicate.
func (d *delivery) attemptContext() (ctx context.Context, onClaimed, cancel func()) {
	ctx, onClaimed, cancel = d.ctx, func() {}, func() {}
	if d.arrival.closing != nil {
		handling, end := context.WithCancel(d.handlerCtx)
		stop := context.AfterFunc(d.ctx, end)
		ctx, cancel = handling, func() { stop(); end() }
		onClaimed = func() {
			if stop() {
				stop = context.AfterFunc(d.ctx, func() { d.outlastBroker(handling); end() }) //nolint:contextcheck // The end of d.ctx starts this wait.
			}
		}
	}
	// Each attempt gets the whole timeout, so that an outage does not use it up.
	if timeout := d.arrival.timeout; timeout > 0 {
		timed, stop := context.WithTimeout(ctx, timeout)
		end := cancel
		ctx, cancel = timed, func() { stop(); end() }
	}
	return ctx, onClaimed, cancel
}

// ackDeadline names the setting that users have to raise.
const ackDeadline = "the ack deadline: AckDeadline of watermill-sql, AckWaitTimeout of watermill-nats, MaxIdleTime of watermill-redisstream or VisibilityTimeout of SQS"

// outlastBroker waits until the handler has returned, the router closes or the handler has had [WithMaxHold].
func (d *delivery) outlastBroker(handling context.Context) {
	if isRevoked(d.arrival.ctx) { //nolint:contextcheck // Only the broker's context has the cause.
		return
	}
	// The log line waits a moment, because a closing router may end the message's context first.
	grace, limit := time.After(noticeable), time.After(d.m.maxHold)
	for {
		select {
		case <-grace:
			d.m.warnSlow.Do(func() {
				d.m.logger.Error("idempotency: handler takes longer than the broker waits for the ack, so events are redelivered; raise "+ackDeadline, nil, watermill.LogFields{"handler": d.handler})
			})
		case <-handling.Done():
			return
		case <-d.arrival.closing:
			return
		case <-limit:
			return
		}
	}
}

// detached returns a context with the message's values that ends after [cleanupTimeout] and not with the message's.
func detached(ctx context.Context) (context.Context, context.CancelFunc) {
	return context.WithTimeout(context.WithoutCancel(ctx), cleanupTimeout)
}
