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
	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// Subscriber turns parking on for one handler. The returned subscriber delivers the messages of sub, and the handler's parked
// events when they are due. Closing it closes sub. It uses the store and the logger of the middleware, so the handler must get
// the middleware through Install.
//
// The subscriber ID is the lasting name of the handler, under which its claims and its parked events are stored. All instances
// of the handler use the same ID, and no other handler on the database may use it. Keep it when you rename the handler or its
// topic. If the handler already has claims, pass the subscriber ID that it has had so far, or old events would count as new.
//
// After a mistake in the setup, router.Run returns an error that wraps [idempotency.ErrSetup]. That includes a subscriber ID
// that contradicts the middleware's options. It also includes a new ID for a handler that has claims under its default ID, or
// parked events under a name of a [Lot].
//
// # When a parked event is retried
//
// The handler's error decides:
//
//   - After a plain error or a panic, the event is retried after 2 seconds, and then with backoff up to an hour. After 80
//     retries, it is [Stuck], which means that it stays parked until you retry or discard it. See [WithBackoff] and
//     [WithRetries].
//   - After [idempotency.Unavailable], the event waits until the other service is back, however long that takes.
//   - After [idempotency.Permanent], the event is stuck at once.
//
// In all three cases, later events with the same ordering key wait behind the event.
//
// A message is stuck at once if it cannot be decoded, has no event ID, is too old or is a conflict. Such a message does not
// block later events. A retry does not run the broker's unmarshaler, so publish an undecodable message again, and discard the
// parked one.
//
// # While another service is down
//
// Each instance retries about one of the waiting events a second, as a probe. Each probe that succeeds allows three more, so
// the other events soon follow at full speed. Probes take turns between different errors, and between the services that
// [idempotency.UnavailableService] names. So the events of a service that is back do not wait for one that is still down.
//
// During the outage, each new event still calls the service once before it is parked. A [Breaker] avoids these calls.
//
// Parking an event and retrying it costs more than a quick handler, so the table would never empty if all new events went
// through it. While retries succeed in quick succession, a new event therefore waits for up to a second before it is parked
// behind others.
//
// # After a deployment
//
// The new release may have fixed the bug. So a starting instance probes the events that wait for a retry in the same way,
// without waiting for their backoff. It does so again after five minutes, when the old instances are gone. These attempts use
// up no retry. Stuck events are left out, so retry them yourself after a fix.
//
// An instance without parking lets events overtake parked ones. If that matters, stop all such instances before you start those
// with parking.
//
// # How a retry runs
//
// A retry passes through all middleware, with the message as it first arrived. Its context lacks the values that sub had added,
// except for those of kafka.MessageKeyFromCtx and the similar functions. A retry makes one attempt. If the handler or the
// publisher fails, the event goes back into the table, so that it does not delay others.
//
// Retries and the broker's messages share the capacity of sub, so retries need no further database connections. If sub delivers
// 16 messages at once, the handler gets up to 16 events at once from both sources together. If sub delivers one message at a
// time, the handler still gets one at a time.
//
// Retries begin with a quarter of that capacity, or of the store's pool if that is smaller. Each success lets one more run at
// once, and each failure takes one away. So a healthy backlog gets the whole capacity, while events that keep failing leave most
// of it to the broker's messages.
//
// If the pool has three connections or more, the retries of all its handlers together leave one to the broker's messages. Waiting
// for a connection uses up no retry.
//
// If retries wait for a connection, the handler that has lately used the least time goes first. So a handler with slow retries
// cannot starve the others. A running retry is never interrupted, so they may have to wait until one has ended.
//
// # Several instances and crashes
//
// Any instance may retry a parked event. It takes a lease on the event, which keeps other instances away for 10 seconds, and
// renews it while the handler runs. If the instance dies, another one takes the event when the lease has expired. If a lease
// expires too early, the claim still keeps the event from taking effect twice. Corrections and discards wait for that claim, and each
// retry checks after its claim that the event is still parked and unchanged.
//
// A parked event may be the cause of the crashes. After two expired leases in a row, it is retried without other retries beside
// it, so that those do not share the blame. After five, it is stuck. A lease also expires if the database cannot save the result
// of a retry.
//
// An event that kills the process at its first delivery is not parked, because parking happens after the handler has returned.
// The broker redelivers it to each new process until you fix the handler.
//
// An instance that freezes while it parks an event can block the parking of its handler in all instances. That lasts for up to
// 25 seconds on PostgreSQL, and until wait_timeout on MySQL.
//
// # Other middleware and the publisher
//
// Your other middleware runs outside the idempotency middleware, and sees a parked event as a success. So
// middleware.IgnoreErrors never gets the handler's error.
//
// Errors of that outer middleware are not parked, so keep a PoisonQueue if there can be any. Otherwise, the broker redelivers
// the message without a pause.
//
// If the publisher refuses the messages that a handler has returned for a new event, the middleware keeps trying for 15
// minutes. Only then is the event parked. Its handler has already committed, so the event has a claim. If it stays parked until
// idempotency.WithRetention has purged that claim, the retry is refused, so that the handler does not take effect twice.
//
// # In a unit test
//
// On idempotencytest.MemStore, nothing is parked, and the log says so. The handler has the same subscriber ID, and router.Run
// refuses the same mistakes in the options and the wiring. A failed event is treated as it is without parking, so a PoisonQueue
// takes it, or else the broker redelivers it.
//
// # Log
//
// The subscriber logs an error when an event is first parked, and when it becomes stuck. After ten lines of one kind in a
// minute, further ones have the level Info.
//
// Each handler of a topic needs a subscriber with its own consumer group or queue, or it gets only a part of the events. If two
// handlers of one topic share a subscriber of Kafka or RabbitMQ, that is logged as a mistake in the wiring.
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

var errNoHost = errors.New("the idempotency middleware does not cover its handler; call Install on the router before Run, " +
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
	received, err := subscribe(ctx, s.inner)
	if err != nil {
		lot.subscribed.Delete(s.name)
		return nil, err
	}
	logRival(ctx, reader{inner: s.inner, topic: topic, name: s.name, logger: lot.logger})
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
		return nil, errors.New("two handlers would get each other's events; call Subscriber for each, with its own " + s.term())
	}
	return lot, nil
}

// term returns what errors call the first argument of Subscriber.
func (s *subscriber) term() string {
	if s.tag == (parked.Tag{}) {
		return "name"
	}
	return "subscriber ID"
}
