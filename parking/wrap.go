package parking

import (
	"context"
	"fmt"
	"slices"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/logs"
	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// Wrap turns parking on for all handlers that get the returned subscriber. It is [Subscriber] with the subscriber ID that each
// handler has from the middleware, so you need not repeat that ID. Call Install on their router.
//
// A handler that Install leaves out gets the messages of sub, without parking. If it has parked events from before, Wrap logs an
// error, because nobody retries them.
//
// By default, the ID follows the handler's name. If you rename a handler, keep its ID with [idempotency.WithSubscriberIDs], or its
// parked events are no longer retried.
//
// Wrap logs an error if two handlers read one topic through the same subscriber. It cannot read the settings of Watermill's
// subscribers, so it also logs one without a consumer group. Give each handler its own subscriber to end that.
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
	if host.IsLeftOut && w.inner != nil {
		logLeftBehind(ctx, host)
		logRival(ctx, reader{inner: w.inner, topic: topic})
		return w.inner.Subscribe(ctx, topic)
	}
	id := host.DefaultID
	own := &subscriber{name: id, inner: w.inner, tag: parked.NewTag(id), lot: func(ctx context.Context) (*Lot, error) {
		return hostedLot(ctx, host, id, w.opts)
	}}
	return own.Subscribe(ctx, topic)
}

// logLeftBehind reports a handler that was left out while it had parked events.
func logLeftBehind(ctx context.Context, host *parked.Host) {
	// WithSubscriberID gives all names the ID of the covered handler.
	if host.IsRunning(host.DefaultID) {
		return
	}
	var names []parked.Name
	table, err := findTable(host.Store)
	if err == nil {
		names, err = table.Names(ctx)
	}
	fields := watermill.LogFields{"subscriber": host.DefaultID}
	if err != nil {
		// The handler needs no table, so it starts without one.
		host.Logger.Debug("parking: cannot look for parked events of a handler that is left out", fields.Add(watermill.LogFields{"err": err.Error()}))
	}
	if slices.ContainsFunc(names, func(n parked.Name) bool { return n.SubscriberID == host.DefaultID }) {
		host.Logger.Error(logs.Mistake(logs.ParkedAndLeftOut, "parking: a handler that is left out has parked events, and later events overtake them; "+
			"cover it again until they are processed, or discard them"), nil, fields)
	}
}
