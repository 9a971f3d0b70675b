package idempotencytest

import (
	"context"
	"errors"

	"github.com/ThreeDotsLabs/watermill/message"
)

var errCrashed = errors.New("idempotencytest: can't publish after a simulated crash")

// broker implements [Service.Broker]. Its two sides aren't connected: subscribers receive only the
// test's events, and published messages are only recorded.
type broker struct {
	service *Service
}

// Subscribe implements [message.Subscriber].
func (b broker) Subscribe(ctx context.Context, topic string) (<-chan *message.Message, error) {
	sub := subscription{ctx: ctx, topic: topic, events: make(chan *message.Message)}
	out := make(chan *message.Message)
	go sub.forwardTo(out)

	b.service.mu.Lock()
	defer b.service.mu.Unlock()

	b.service.subscriptions = append(b.service.subscriptions, sub)
	return out, nil
}

// Publish implements [message.Publisher].
func (b broker) Publish(topic string, messages ...*message.Message) error {
	if b.service.hasCrashed() {
		return errCrashed
	}

	duringEventTx := b.service.recorder.HasOpenEventTx()
	b.service.run.recordPublished(topic, messages, duringEventTx)
	return nil
}

// Close implements [message.Publisher] and [message.Subscriber]. It has nothing to do, since each
// subscription ends with its context.
func (b broker) Close() error {
	return nil
}

// subscription is the test's end of one call to Subscribe.
type subscription struct {
	ctx    context.Context //nolint:containedctx // Canceling it ends the subscription.
	topic  string
	events chan *message.Message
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
