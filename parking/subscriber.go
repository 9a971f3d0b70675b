package parking

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// Subscriber returns a subscriber for one handler. It delivers the messages of sub, and the handler's parked events when they are due.
// Closing it closes sub. The store and the logger are those of the middleware, which must cover the handler through Install.
//
// subscriberID is the handler's lasting name: its claims and its parked events belong to it. All instances of the handler use the same
// ID, and no other handler on the database may. Keep it when you rename the handler or its topic.
//
// Mistakes end router.Run with an error that wraps [idempotency.ErrSetup]. That includes an ID that contradicts the middleware's
// options, and a new ID for a handler that has claims or parked events under another.
func Subscriber(subscriberID string, sub message.Subscriber, opts ...Option) message.Subscriber {
	tag := parked.NewTag(subscriberID)
	return &subscriber{name: subscriberID, inner: sub, tag: tag, lot: func(ctx context.Context, topic string) (*Lot, error) {
		host, err := parked.FindHost(ctx, tag)
		if err != nil {
			return nil, err
		}
		if host == nil {
			return nil, errNoHost
		}
		lot, err := newLot(ctx, host, opts)
		if err != nil {
			return nil, err
		}
		return lot, lot.checkMove(ctx, host, subscriberID, topic)
	}}
}

var errNoHost = errors.New("the idempotency middleware does not cover its handler; call Install on the router before Run, " +
	"and if you wrap this subscriber, keep it in a field of type message.Subscriber")

type subscriber struct {
	name  string
	inner message.Subscriber
	// tag is zero unless the name is the subscriber ID.
	tag parked.Tag
	lot func(ctx context.Context, topic string) (*Lot, error)
}

// Subscribe implements [message.Subscriber].
func (s *subscriber) Subscribe(ctx context.Context, topic string) (<-chan *message.Message, error) {
	lot, err := s.reserveName(ctx, topic)
	if err != nil {
		if !errors.Is(err, idempotency.ErrSetup) {
			err = fmt.Errorf("%w: %w", idempotency.ErrSetup, err)
		}
		return nil, fmt.Errorf("parking: subscriber %q: %w", s.name, err)
	}
	sub := newSubscription(lot, s, topic)
	received, err := sub.subscribe(ctx, s.inner)
	if err != nil {
		lot.subscribed.Delete(s.name)
		return nil, err
	}
	go func() {
		sub.run(ctx, received)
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
func (s *subscriber) reserveName(ctx context.Context, topic string) (*Lot, error) {
	switch s.inner.(type) {
	case nil:
		return nil, errors.New("it wraps nil; pass the broker's subscriber")
	case *subscriber:
		return nil, errors.New("it is wrapped twice; pass the broker's subscriber")
	}
	if err := event.CheckID(s.name, idempotency.MaxSubscriberIDLength); err != nil {
		return nil, fmt.Errorf("the name is invalid: %w", err)
	}
	lot, err := s.lot(ctx, topic)
	if err != nil {
		return nil, err
	}
	if _, isTaken := lot.subscribed.LoadOrStore(s.name, true); isTaken {
		return nil, errors.New("two handlers would get each other's events; call Subscriber for each, with its own name")
	}
	return lot, nil
}
