package inbound

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/limits"
	"github.com/watermill-idempotency/idempotency/internal/wait"
)

// installedAttempt manages the contexts of one attempt when the middleware was added with Install.
// If the broker recalls the message, by canceling its context, while the event is being claimed,
// the attempt is canceled at once. If the handler has already started, it gets time to finish.
//
// An early ack cancels the context too. No redelivery follows, so the whole attempt gets that time.
type installedAttempt struct {
	deadlines    *Deadlines
	subscriberID string

	// timeout applies to the claim and the handler separately, and only if it's positive.
	timeout time.Duration

	// ctx is the parent of the claim's and the handler's contexts.
	ctx context.Context //nolint:containedctx // It lasts as long as the attempt.

	hasHandlerStarted atomic.Bool

	// cancel cancels ctx, while cancelClaim and cancelHandler release the two timeouts.
	cancel        context.CancelFunc
	cancelClaim   context.CancelFunc
	cancelHandler context.CancelFunc

	// stopWatching unregisters onRecall.
	stopWatching func() bool
}

func newInstalledAttempt(d *Deadlines, subscriberID string) *installedAttempt {
	ctx, cancel := context.WithCancel(d.handlerParent)
	a := &installedAttempt{
		deadlines:     d,
		subscriberID:  subscriberID,
		timeout:       d.arrival.timeout,
		ctx:           ctx,
		cancel:        cancel,
		cancelClaim:   func() {},
		cancelHandler: func() {},
	}
	a.stopWatching = context.AfterFunc(d.Ctx, a.onRecall)
	return a
}

// startClaim starts the claim's timeout and returns its context.
func (a *installedAttempt) startClaim() context.Context {
	a.cancelIfRecalled()

	ctx, cancel := a.withTimeout()
	a.cancelClaim = cancel
	return ctx
}

// startHandler starts the handler's timeout and returns its context. From then on, a recall gives
// the handler time to finish.
func (a *installedAttempt) startHandler() context.Context {
	a.hasHandlerStarted.Store(true)
	a.cancelIfRecalled()

	ctx, cancel := a.withTimeout()
	a.cancelHandler = cancel
	return ctx
}

// withTimeout limits the attempt's context to the duration of an outer middleware.Timeout, if any.
func (a *installedAttempt) withTimeout() (context.Context, context.CancelFunc) {
	if a.timeout <= 0 {
		return a.ctx, func() {}
	}
	return context.WithTimeout(a.ctx, a.timeout)
}

// end cancels the attempt's contexts, as the broker is about to do to the message's. A broker that
// preserves contexts doesn't, and may have passed the handler's context on to the next handler.
func (a *installedAttempt) end() {
	a.cancelHandler()
	a.cancelClaim()
	a.stopWatching()

	if !a.deadlines.arrival.Subscription.PreservesContext() {
		a.cancel()
	}
}

// cancelIfRecalled cancels the attempt if the broker already wants the message back. We can't leave
// this to onRecall, because it runs in its own goroutine and a quick claim could overtake it.
func (a *installedAttempt) cancelIfRecalled() {
	if a.deadlines.Ctx.Err() != nil && !a.deadlines.arrival.IsAcked() {
		a.cancel()
	}
}

// onRecall runs when the broker wants the message back.
func (a *installedAttempt) onRecall() {
	arrival := a.deadlines.arrival
	mayFinish := a.hasHandlerStarted.Load() || arrival.IsAcked()

	// A handler gets no extra time if another consumer already owns its message.
	if mayFinish && !isRevoked(arrival.Ctx) {
		a.waitForHandler()
	}
	a.cancel()
}

// waitForHandler waits until the attempt has ended, a shutdown's grace period is over, or the
// maximum hold time has passed.
func (a *installedAttempt) waitForHandler() {
	d := a.deadlines

	// A closing router may cancel the message's context just before we learn of the shutdown. So we
	// wait a moment before calling the handler slow, and never give up sooner than the grace
	// period.
	reportSlow := time.After(limits.NoticeableWait)
	giveUp := time.After(max(d.maxHold, limits.ShutdownGrace))

	for {
		select {
		case <-reportSlow:
			isAckDeadline := !d.arrival.Pause.IsPaused() && !wait.IsClosed(d.arrival.Closing)
			if isAckDeadline && !d.arrival.IsAcked() {
				d.slow.SlowHandler(message.HandlerNameFromCtx(a.ctx), a.subscriberID)
			}
		case <-a.ctx.Done():
			return
		case <-d.arrival.graceExpired:
			return
		case <-giveUp:
			return
		}
	}
}
