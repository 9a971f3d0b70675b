package pause

import (
	"context"
	"sync/atomic"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/compat"
	"github.com/watermill-idempotency/idempotency/internal/limits"
	"github.com/watermill-idempotency/idempotency/internal/wait"
)

// resubscriber unsubscribes when a handler is paused and subscribes again when it's resumed, while
// the router sees one continuous channel of messages.
//
// This leaves the events waiting at the broker, where timeouts and rebalances can't affect them. It
// also lets an operator reset a Kafka group's offsets, which is only possible while the group has
// no members.
type resubscriber struct {
	pause *Switch
	sub   message.Subscriber
	topic string
}

// subscription is one of a [resubscriber]'s subscriptions to the broker. It lasts for one active
// phase.
type subscription struct {
	phase       *phase
	received    <-chan *message.Message
	hasReceived atomic.Bool
}

// start returns the channel that carries the messages of all subscriptions. If the handler is
// active, start subscribes right away and returns any error.
func (r *resubscriber) start(ctx context.Context) (<-chan *message.Message, error) {
	out := make(chan *message.Message)

	current := r.pause.phase.Load()
	if current.state != stateActive {
		go func() {
			defer close(out)

			first, ok := r.subscribeWhenActive(ctx)
			if ok {
				r.forward(ctx, first, out)
			}
		}()
		return out, nil
	}

	first, err := r.subscribe(ctx, current)
	if err != nil {
		return nil, err
	}

	go func() {
		defer close(out)
		r.forward(ctx, first, out)
	}()
	return out, nil
}

// forward passes on the messages of current and the subscriptions that follow it, until ctx is
// canceled or a subscription ends for a reason other than a pause.
func (r *resubscriber) forward(ctx context.Context, current *subscription, out chan<- *message.Message) {
	for {
		// Keep forwarding after a pause has begun. The middleware has to ack or nack the last
		// messages, or some subscribers never close their channel.
		for msg := range current.received {
			current.hasReceived.Store(true)
			out <- msg
		}

		wasPaused := r.pause.phase.Load() != current.phase
		if !wasPaused {
			return
		}

		next, ok := r.subscribeWhenActive(ctx)
		if !ok {
			return
		}
		current = next
	}
}

// subscribeWhenActive waits until the handler is active and then subscribes, retrying until the
// broker accepts. It returns false if ctx is canceled first.
func (r *resubscriber) subscribeWhenActive(ctx context.Context) (*subscription, bool) {
	hasLogged := false
	for {
		active, ok := r.pause.awaitActive(ctx)
		if !ok || ctx.Err() != nil {
			return nil, false
		}

		s, err := r.subscribe(ctx, active)
		if err == nil {
			return s, true
		}

		if !hasLogged && ctx.Err() == nil {
			const line = "idempotency: cannot subscribe after a pause; " +
				"retrying until the broker accepts the subscription"
			r.pause.logger.Error(line, err, nil)
			hasLogged = true
		}
		wait.Sleep(ctx, limits.PauseInterval)
	}
}

// subscribe starts a subscription that lasts until the given phase ends.
func (r *resubscriber) subscribe(ctx context.Context, active *phase) (*subscription, error) {
	ctx, unsubscribe := context.WithCancel(ctx)
	received, err := r.sub.Subscribe(ctx, r.topic)
	if err != nil {
		unsubscribe()
		return nil, err
	}

	s := &subscription{phase: active, received: received}
	context.AfterFunc(active.ctx, func() { //nolint:contextcheck // The subscription ends with either context.
		// Let idle standby instances unsubscribe first. Otherwise, each standby that notices the
		// pause later would be handed our events, and each handover would count toward their
		// delivery limit.
		if s.hasReceived.Load() && compat.CountsDeliveries(r.sub) {
			wait.Sleep(ctx, limits.PauseInterval)
		}
		unsubscribe()
	})
	return s, nil
}
