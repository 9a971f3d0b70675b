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

// Wrap turns parking on for all handlers that get the returned subscriber. That subscriber delivers the messages of sub, and each
// handler's parked events when they are due. Closing it closes sub.
//
// Wrap uses the store, the logger and the subscriber IDs of the middleware, so call Install on the router. After a mistake in the
// setup, router.Run returns an error that wraps [idempotency.ErrSetup]. If several handlers share one subscriber ID, use a [Lot].
//
// A handler that Install leaves out gets the messages of sub, without parking. If it has parked events from before, Wrap logs an
// error, because nobody retries them.
//
// Parked events are stored under the subscriber ID, which follows the handler's name. If you rename a handler, keep its ID with
// [idempotency.WithSubscriberIDs], or its parked events are no longer retried.
//
// Each handler of a topic needs a subscriber with its own consumer group or queue, or it gets only a part of the events. If two
// handlers of one topic share a subscriber of Kafka or RabbitMQ, that is logged as a mistake in the wiring. Wrap cannot read the
// settings of Watermill's subscribers, so it also logs one without a consumer group. On other brokers, nothing is logged.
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
