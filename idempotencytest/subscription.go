package idempotencytest

import (
	"context"

	"github.com/ThreeDotsLabs/watermill/message"
)

// subscription is the test's end of one call to Subscribe.
type subscription struct {
	ctx    context.Context //nolint:containedctx // Canceling it ends the subscription.
	topic  string
	events chan *message.Message
}

// newSubscription also returns the channel for the router to read.
func newSubscription(ctx context.Context, topic string) (subscription, <-chan *message.Message) {
	sub := subscription{ctx: ctx, topic: topic, events: make(chan *message.Message)}
	out := make(chan *message.Message)
	go sub.forwardTo(out)
	return sub, out
}

// forwardTo passes events to out, and closes out when the subscription ends. Having two channels
// means that the test never sends on a closed one.
func (sub subscription) forwardTo(out chan<- *message.Message) {
	defer close(out)

	for {
		select {
		case msg := <-sub.events:
			select {
			case out <- msg:
			case <-sub.ctx.Done():
			}
		case <-sub.ctx.Done():
			return
		}
	}
}
