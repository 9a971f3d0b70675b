package parking

import (
	"context"
	"fmt"
	"slices"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/logs"
	"github.com/watermill-idempotency/idempotency/internal/core/settings"
	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// Wrap enables parking for every protected handler that uses the returned subscriber. The subscriber delivers messages
// from sub, along with each handler's parked events as they become due. Closing it closes sub.
//
// The handler's error determines when a parked event is retried:
//
//   - A plain error or a panic is retried up to 80 times, with backoff from 2 seconds to an hour. See [WithRetries] and
//     [WithBackoff].
//   - An [idempotency.Unavailable] error is retried until the other service recovers.
//   - An [idempotency.Permanent] error is only retried manually.
//
// Meanwhile, later events with the same ordering key wait. Unless sub supplies ordering keys, pass [WithKey] or
// [WithoutOrder], or one parked event will block all the others.
//
// Wrap gets its store, logger and subscriber IDs from the middleware, so you must call Install on the router. If the
// setup is invalid, router.Run returns an error wrapping [idempotency.ErrSetup]. For handlers that share a subscriber
// ID, use a [Lot].
//
// When you rename a handler, keep its subscriber ID with [idempotency.WithSubscriberIDs], or its parked events won't be
// retried.
//
// The [parking reference] covers outages, deployments, concurrency and crashes.
//
// [parking reference]: https://github.com/watermill-idempotency/idempotency/blob/main/docs/reference/parking.md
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
		err = fmt.Errorf("%w: the idempotency middleware does not protect a handler of topic %q; "+
			"call Install on the router before Run, or give that handler the broker's subscriber", idempotency.ErrSetup, topic)
	}
	if err != nil {
		return nil, fmt.Errorf("parking: Wrap: %w", err)
	}
	if host.IsLeftOut && w.inner != nil {
		logLeftBehind(ctx, host)
		return w.inner.Subscribe(settings.Check(ctx, settings.Handler{}, w.inner, topic), topic)
	}
	id := host.DefaultID
	own := &subscriber{name: id, inner: w.inner, tag: parked.NewTag(id), lot: func(ctx context.Context) (*Lot, error) {
		return hostedLot(ctx, host, id, w.opts)
	}}
	return own.Subscribe(ctx, topic)
}

// logLeftBehind reports a handler that was left out while it had parked events.
func logLeftBehind(ctx context.Context, host *parked.Host) {
	// WithSubscriberID gives all names the ID of the protected handler.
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
			"protect it again until they are processed, or discard them"), nil, fields)
	}
}
