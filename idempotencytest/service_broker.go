package idempotencytest

import (
	"context"
	"errors"

	"github.com/ThreeDotsLabs/watermill/message"
)

var errCrashed = errors.New("idempotencytest: can't publish after a simulated crash")

// crashBroker implements [Service.Broker]. Its two sides aren't connected: subscribers receive only the
// test's events, and published messages are only recorded.
type crashBroker struct {
	stopHook

	service *Service
}

// Subscribe implements [message.Subscriber].
func (b crashBroker) Subscribe(ctx context.Context, topic string) (<-chan *message.Message, error) {
	sub, out := newSubscription(ctx, topic)

	b.service.mu.Lock()
	defer b.service.mu.Unlock()

	b.service.subscriptions = append(b.service.subscriptions, sub)
	return out, nil
}

// Publish implements [message.Publisher].
func (b crashBroker) Publish(topic string, messages ...*message.Message) error {
	if b.service.hasCrashed() {
		return errCrashed
	}

	duringEventTx := b.service.recorder.HasOpenEventTx()
	b.service.run.recordPublished(topic, messages, duringEventTx)
	return nil
}

// Close implements [message.Publisher] and [message.Subscriber]. It has nothing to do, since each
// subscription ends with its context.
func (b crashBroker) Close() error {
	return nil
}
