package parking

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"unicode/utf8"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// Lot parks the events of its subscribers. It is safe for concurrent use. Handlers that need other options can have another Lot on
// the same store.
type Lot struct {
	config
	table parked.Table
	// subscribed holds the names that are in use.
	subscribed sync.Map
	lookout    lookout
}

// New returns a lot on the middleware's store, which must be of package postgres or sqlstore. The error names all mistakes in the
// options, or says that [Migrate] has not run. New starts nothing.
func New(ctx context.Context, store idempotency.Store, opts ...Option) (*Lot, error) {
	l := &Lot{config: defaultConfig()}
	for _, opt := range opts {
		if opt == nil {
			return nil, errors.New("parking: New: an option is nil")
		}
		opt(&l.config)
	}
	table, err := findTable(store)
	if err = errors.Join(err, l.validate()); err == nil {
		err = table.Check(ctx)
	}
	if err != nil {
		return nil, fmt.Errorf("parking: New: %w", err)
	}
	l.table, l.lookout.log = table, newSparseLog(l.logger)
	return l, nil
}

// Subscriber returns a subscriber for one handler. It delivers the messages of sub, and the events that are parked under name when
// they are due. Closing it closes sub.
//
// All instances of the handler use the same name, and no other handler on the database may. If you rename the handler or its
// topic, keep the name and the subscriber ID.
//
// If the name is invalid or in use in this Lot, Subscribe returns an error that wraps [idempotency.ErrSetup].
func (l *Lot) Subscriber(name string, sub message.Subscriber) message.Subscriber {
	return &subscriber{lot: l, name: name, inner: sub}
}

type subscriber struct {
	lot   *Lot
	name  string
	inner message.Subscriber
}

// Subscribe implements [message.Subscriber].
func (s *subscriber) Subscribe(ctx context.Context, topic string) (<-chan *message.Message, error) {
	if err := s.reserveName(); err != nil {
		return nil, fmt.Errorf("parking: %w: subscriber %q: %w", idempotency.ErrSetup, s.name, err)
	}
	sub := newSubscription(s.lot, s.name, topic)
	received, err := s.inner.Subscribe(context.WithValue(ctx, parallelKey{}, sub.turns.setParallel), topic)
	if err != nil {
		s.lot.subscribed.Delete(s.name)
		return nil, err
	}
	go func() {
		sub.run(ctx, received)
		s.lot.subscribed.Delete(s.name)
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

func (s *subscriber) reserveName() error {
	switch s.inner.(type) {
	case nil:
		return errors.New("it wraps nil; pass the broker's subscriber")
	case *subscriber:
		return errors.New("it is wrapped twice; pass the broker's subscriber")
	}
	if s.name == "" || len(s.name) > idempotency.MaxSubscriberIDLength || !utf8.ValidString(s.name) || strings.ContainsRune(s.name, 0) {
		return fmt.Errorf("the name is invalid; use 1 to %d bytes of UTF-8 without NUL", idempotency.MaxSubscriberIDLength)
	}
	if _, isTaken := s.lot.subscribed.LoadOrStore(s.name, true); isTaken {
		return errors.New("two handlers would get each other's events; call Subscriber for each, with its own name")
	}
	return nil
}
