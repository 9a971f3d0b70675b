package parking

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/compat"
	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/internal/core/settings"
	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// Subscriber enables parking for one handler, like [Wrap], and also sets that handler's subscriber ID. The handler must
// be protected with Install.
//
// If the setup is invalid, router.Run returns an error wrapping [idempotency.ErrSetup]. That includes a subscriberID
// that conflicts with the middleware's options, and a new subscriberID for a handler that already has claims under its
// default ID or parked events in a [Lot].
//
// Deprecated: Use [Wrap]. Keep the same subscriber ID, or old events will be treated as new and parked events won't be
// retried. If the middleware's options don't already give the handler that ID, assign it with
// [idempotency.WithSubscriberIDs]; unless you also set a subscriber prefix, the map must list every protected handler.
// Old and new instances can then run side by side.
func Subscriber(subscriberID string, sub message.Subscriber, opts ...Option) message.Subscriber {
	tag := parked.NewTag(subscriberID)
	return &subscriber{name: subscriberID, inner: sub, tag: tag, lot: func(ctx context.Context) (*Lot, error) {
		host, err := parked.FindHost(ctx, tag)
		if err != nil {
			return nil, err
		}
		if host == nil {
			return nil, errNoHost
		}
		return hostedLot(ctx, host, subscriberID, opts)
	}}
}

// hostedLot returns the lot of a handler in the store of its middleware.
func hostedLot(ctx context.Context, host *parked.Host, subscriberID string, opts []Option) (*Lot, error) {
	lot, err := newLot(ctx, host, opts)
	if err != nil || lot.table == nil {
		return lot, err
	}
	return lot, lot.checkMove(ctx, host, subscriberID)
}

var errNoHost = errors.New("the idempotency middleware does not protect its handler; call Install on the router before Run, " +
	"and if you wrap this subscriber, keep it in a field of type message.Subscriber")

type subscriber struct {
	_     compat.Boundary
	name  string
	inner message.Subscriber
	// tag is zero unless the name is the subscriber ID.
	tag parked.Tag
	lot func(ctx context.Context) (*Lot, error)
}

// Subscribe implements [message.Subscriber].
func (s *subscriber) Subscribe(ctx context.Context, topic string) (<-chan *message.Message, error) {
	lot, err := s.reserveName(ctx)
	if err != nil {
		if !errors.Is(err, idempotency.ErrSetup) {
			err = fmt.Errorf("%w: %w", idempotency.ErrSetup, err)
		}
		return nil, fmt.Errorf("parking: subscriber %q: %w", s.name, err)
	}
	sub := newSubscription(lot, s, topic, pause.From(ctx))
	subscribe, run := sub.subscribe, sub.run
	if lot.table == nil {
		subscribe, run = sub.subscribeInMemory, sub.passThrough
	}
	ctx = settings.Check(ctx, settings.Handler{Name: s.name, SubscriberID: s.name, Logger: lot.logger}, s.inner, topic)
	received, err := subscribe(ctx, s.inner)
	if err != nil {
		lot.subscribed.Delete(s.name)
		return nil, err
	}
	go func() {
		run(ctx, received)
		lot.subscribed.Delete(s.name)
		close(sub.out)
	}()
	return sub.out, nil
}

// SubscribeInitialize implements [message.SubscribeInitializer]. It does nothing if the wrapped subscriber has no such method.
func (s *subscriber) SubscribeInitialize(topic string) error {
	if initializer, ok := s.inner.(message.SubscribeInitializer); ok {
		return initializer.SubscribeInitialize(topic)
	}
	return nil
}

// Close implements [message.Subscriber].
func (s *subscriber) Close() error {
	if s.inner == nil {
		return nil
	}
	return s.inner.Close()
}

// String returns the router's name for the wrapped subscriber, so that the labels of Watermill's metrics stay.
func (s *subscriber) String() string {
	if stringer, ok := s.inner.(fmt.Stringer); ok {
		return stringer.String()
	}
	return strings.TrimPrefix(fmt.Sprintf("%T", s.inner), "*")
}

// reserveName returns the lot in which the name is now in use.
func (s *subscriber) reserveName(ctx context.Context) (*Lot, error) {
	switch s.inner.(type) {
	case nil:
		return nil, errors.New("it wraps nil; pass the broker's subscriber")
	case *subscriber, *wrapped:
		return nil, errors.New("it is wrapped twice; pass the broker's subscriber")
	}
	if err := event.CheckID(s.name, idempotency.MaxSubscriberIDLength); err != nil {
		return nil, fmt.Errorf("the %s is invalid: %w", s.term(), err)
	}
	lot, err := s.lot(ctx)
	if err != nil {
		return nil, err
	}
	if _, isTaken := lot.subscribed.LoadOrStore(s.name, true); isTaken {
		if s.tag == (parked.Tag{}) {
			return nil, errors.New("two handlers would get each other's events; give each its own name in the Lot")
		}
		return nil, errors.New("two handlers would get each other's events; if they must share their subscriber ID, use a Lot, and give each its own name there")
	}
	return lot, nil
}

// term returns what errors call the subscriber's name.
func (s *subscriber) term() string {
	if s.tag == (parked.Tag{}) {
		return "name"
	}
	return "subscriber ID"
}
