package pause

import (
	"context"
	"sync/atomic"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/compat"
	"github.com/watermill-idempotency/idempotency/internal/core/limits"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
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

	// received is the channel of the latest subscription, or nil before the first.
	received <-chan *message.Message

	// subscribedPhase is the active phase that the latest subscription belongs to.
	subscribedPhase *phase

	// hasReceived reports whether the latest subscription has received any messages.
	hasReceived atomic.Bool
}

// start returns the channel that carries the messages of all subscriptions. If the handler is
// active, start subscribes right away and returns any error.
func (r *resubscriber) start(ctx context.Context) (<-chan *message.Message, error) {
	if current := r.pause.phase.Load(); current.state == stateActive {
		if err := r.subscribe(ctx, current); err != nil {
			return nil, err
		}
	}

	out := make(chan *message.Message)
	go r.forward(ctx, out)
	return out, nil
}

// forward passes on the messages of one subscription after another, until ctx is canceled or a
// subscription ends for a reason other than a pause.
func (r *resubscriber) forward(ctx context.Context, out chan<- *message.Message) {
	defer close(out)

	isSubscribed := r.received != nil
	if !isSubscribed {
		isSubscribed = r.subscribeWhenActive(ctx)
	}

	for isSubscribed {
		// Keep forwarding after a pause has begun. The middleware has to ack or nack the last
		// messages, or some subscribers never close their channel.
		for msg := range r.received {
			r.hasReceived.Store(true)
			out <- msg
		}

		wasPaused := r.pause.phase.Load() != r.subscribedPhase
		if !wasPaused {
			return
		}
		isSubscribed = r.subscribeWhenActive(ctx)
	}
}

// subscribeWhenActive waits until the handler is active and then subscribes, retrying until the
// broker accepts. It returns false if ctx is canceled first.
func (r *resubscriber) subscribeWhenActive(ctx context.Context) bool {
	hasLogged := false
	for {
		active := r.pause.awaitActive(ctx)
		if active == nil || ctx.Err() != nil {
			return false
		}

		err := r.subscribe(ctx, active)
		if err == nil {
			return true
		}

		if !hasLogged && ctx.Err() == nil {
			const line = "idempotency: cannot subscribe after a pause; trying again until the broker accepts"
			r.pause.logger.Error(line, err, nil)
			hasLogged = true
		}
		wait.Sleep(ctx, limits.PauseInterval)
	}
}

// subscribe starts a subscription that lasts until the given phase ends.
func (r *resubscriber) subscribe(ctx context.Context, active *phase) error {
	ctx, unsubscribe := context.WithCancel(ctx)
	received, err := r.sub.Subscribe(ctx, r.topic)
	if err != nil {
		unsubscribe()
		return err
	}

	r.received = received
	r.subscribedPhase = active
	r.hasReceived.Store(false)

	context.AfterFunc(active.ctx, func() { //nolint:contextcheck // The subscription ends with either context.
		// Let idle standby instances unsubscribe first. Otherwise, each standby that notices the
		// pause later would be handed our events, and each handover would count toward their
		// delivery limit.
		if r.hasReceived.Load() && compat.CountsDeliveries(r.sub) {
			wait.Sleep(ctx, limits.PauseInterval)
		}
		unsubscribe()
	})
	return nil
}
