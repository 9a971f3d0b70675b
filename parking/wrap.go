package parking

import (
	"context"
	"fmt"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// Wrap turns parking on for all handlers that get the returned subscriber. It is [Subscriber] with the subscriber ID that each
// handler has from the middleware, so you need not repeat that ID. Install must cover all these handlers.
//
// By default, the ID follows the handler's name. If you rename a handler, keep its ID with [idempotency.WithSubscriberIDs], or its
// parked events are no longer retried.
func Wrap(sub message.Subscriber, opts ...Option) message.Subscriber {
	return &wrapped{subscriber{inner: sub}, opts}
}

// wrapped has no name until a handler subscribes.
type wrapped struct {
	subscriber
	opts []Option
}

// Subscribe implements [message.Subscriber].
func (w *wrapped) Subscribe(ctx context.Context, topic string) (<-chan *message.Message, error) {
	host, err := parked.FindHost(ctx, parked.Tag{})
	if err == nil && host == nil {
		err = fmt.Errorf("%w: the idempotency middleware does not cover a handler of topic %q; "+
			"call Install on the router before Run, or give that handler the broker's subscriber", idempotency.ErrSetup, topic)
	}
	if err != nil {
		return nil, fmt.Errorf("parking: Wrap: %w", err)
	}
	id := host.DefaultID
	own := &subscriber{name: id, inner: w.inner, tag: parked.NewTag(id), lot: func(ctx context.Context, topic string) (*Lot, error) {
		return hostedLot(ctx, host, id, topic, w.opts)
	}}
	return own.Subscribe(ctx, topic)
}
