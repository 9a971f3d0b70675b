// Package produced follows the messages that a handler returned. Watermill's router publishes them after all middleware, so after the
// commit, and then acks. Because publishing can fail, they are stored with the claim and deleted when they are out.
package produced

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/compat"
	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/core/fault"
	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
	"github.com/watermill-idempotency/idempotency/internal/core/inbound"
	"github.com/watermill-idempotency/idempotency/internal/core/limits"
	"github.com/watermill-idempotency/idempotency/internal/core/progress"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
)

// ErrMaybeDropped means that a publisher's success can't be trusted, so the messages must stay stored.
var ErrMaybeDropped = errors.New("idempotency: the GoChannel may have no subscribers left during the shutdown; " +
	"the returned messages stay stored, and will be published again")

// Tracker follows the returned messages of one middleware.
type Tracker struct {
	// Delete deletes stored messages. Finder is nil if the store cannot find them.
	Delete       func(ctx context.Context, keys []event.Key) error
	Finder       Finder
	Events       *event.Reader
	Redeliveries *inbound.Redeliveries
	MaxHold      time.Duration
	Logger       watermill.LoggerAdapter

	deliveries   deliveries
	publications publications
	// unpublishable maps a key to the last error of a publisher that was given up.
	unpublishable sync.Map
	// intercepted has the names of the handlers that [Tracker.logIntercepted] has logged.
	intercepted         sync.Map
	isDeletionScheduled atomic.Bool
	// lastDeleteFailed suppresses repeated log lines. Only the scheduled deletion uses it.
	lastDeleteFailed bool
}

// Source is the consumed message whose handler returns messages.
type Source struct {
	event.Info
	Arrival *inbound.Arrival
	Watch   *progress.Watch
	// NotPublished is nil unless the event is parked. Such an event gets one try, and then waits in the table with this error.
	NotPublished func(err error)
}

// Prepare refuses messages that could not be stored, published or recognised downstream. It returns what to store.
func (t *Tracker) Prepare(ctx context.Context, from Source, produced []*message.Message) ([]*message.Message, error) {
	if len(produced) == 0 {
		return produced, nil
	}
	if compat.HasNoPublisher(ctx) {
		return nil, fmt.Errorf("%w: handler %q returned messages but has no publisher; use router.AddHandler", fault.ErrSetup, from.Handler)
	}
	if len(produced) > limits.MaxProduced {
		return nil, fmt.Errorf("handler returned %d messages; the limit is %d, so publish them through package outbox", len(produced), limits.MaxProduced)
	}
	size := 0
	ids := make(map[string]int, len(produced))
	for i, msg := range produced {
		if msg == nil {
			return nil, fmt.Errorf("handler returned a nil message (number %d)", i)
		}
		if msg.UUID == "" {
			msg.UUID = watermill.NewUUID()
		}
		if err := event.CheckID(msg.UUID, limits.MaxProducedUUID); err != nil {
			return nil, fmt.Errorf("UUID of returned message %d: %w", i, err)
		}
		// Consumers downstream probably use the default key.
		id, _ := event.DefaultKey(msg)
		if first, ok := ids[id]; ok {
			return nil, fmt.Errorf("returned messages %d and %d have the same event ID %q, so a consumer would skip one; give each its own metadata %q", first, i, id, event.IDMetadata)
		}
		ids[id] = i
		if topic := message.PublishTopicFromCtx(ctx); topic != "" && topic == from.Topic {
			if id, _, _ := t.Events.ID(msg); id == from.EventID {
				return nil, fmt.Errorf("handler returned its own event %q to its own topic, where it would be skipped as a duplicate; give the message a new ID", id)
			}
		}
		size += len(msg.Payload)
		for name, value := range msg.Metadata {
			size += len(name) + len(value)
		}
	}
	if size > limits.MaxProducedBytes {
		return nil, fmt.Errorf("handler returned %d bytes; the limit is %d, so publish them through package outbox", size, limits.MaxProducedBytes)
	}
	return toStore(produced, message.PublishTopicFromCtx(ctx)), nil
}

// Unpublished returns the stored messages of a duplicate that the router must publish. If that is impossible, a dead-letter
// queue must take the event, because it would block those behind it.
func (t *Tracker) Unpublished(ctx context.Context, from Source, record *event.Record) ([]*message.Message, error) {
	last := t.publications.find(from.Key)
	switch {
	case len(record.Produced) == 0, t.publications.isOver(last):
		// Published messages stay stored for a moment.
		return nil, nil
	case compat.HasNoPublisher(ctx):
		return nil, fmt.Errorf("%w: the handler has no publisher any more; discard them with DeleteProduced of the store", fault.ErrUnpublishable)
	// Another delivery or the recovery may be publishing the messages at this moment.
	case last != nil && from.Handler != "" && last.acked != from.Arrival.Msg.Acked():
		var err error
		from.Watch.Measure(ctx, fault.APublisher, nil, func() {
			select {
			case <-last.acked:
			case <-last.nacked:
			case <-ctx.Done():
				err = ctx.Err()
			}
		})
		if err != nil || t.publications.isOver(last) {
			return nil, err
		}
	}
	if from.NotPublished != nil {
		return withoutTopic(record.Produced), nil
	}
	if reason, ok := t.unpublishable.LoadAndDelete(from.Key); ok {
		return nil, fmt.Errorf("%w: %v; they stay stored, and the handler tries again each minute", fault.ErrUnpublishable, reason)
	}
	times, _ := t.Redeliveries.Count(from.Key, from.Arrival.Msg)
	if times > 0 && times%limits.ManyRedeliveries == 0 {
		return nil, fmt.Errorf("%w: the event came back %d times; see the publisher's errors", fault.ErrUnpublishable, times)
	}
	wait.Backoff(ctx, limits.FirstHandlerBackoff, times)
	return withoutTopic(record.Produced), nil
}

// returnedBy is the context key under which a returned message leads to its [Source].
type returnedBy struct{}

type returned struct {
	Source
	tracker     *Tracker
	publication *publication
}

// HandOver prepares the messages that the middleware returns for consumed. The router publishes them, and then acks.
func (t *Tracker) HandOver(from Source, consumed *message.Message, produced []*message.Message) {
	by := &returned{from, t, newPublication(from.Arrival.Msg)}
	for _, msg := range produced {
		// The handler may have used its own context, which has ended.
		ctx := handlerctx.WithScope(context.WithoutCancel(msg.Context()), handlerctx.Committed)
		msg.SetContext(context.WithValue(ctx, returnedBy{}, by))
	}
	// An early ack does not show that the messages are published, so it must not delete them.
	if from.Arrival.IsAcked() {
		return
	}
	// A PoisonQueue has the broker's message, or the copy that outer middleware has passed on.
	info, received := from.Info, from.Arrival.Msg
	compat.ClearFailure(received, info.Handler)
	compat.ClearFailure(consumed, info.Handler)
	by.publication.isDeadLetter = func() bool {
		return compat.HasFailedIn(received, info.Handler) || compat.HasFailedIn(consumed, info.Handler)
	}
	// Without Install, no publisher reports, so only the ack can show that the messages are out.
	if from.Arrival.Subscription != nil {
		by.publication.onUnknown = func() { t.logIntercepted(info) }
		t.publications.index(produced[0], by.publication)
	}
	inbound.KeepOnNack(from.Arrival.Ctx)
	t.publications.add(from.Key, by.publication)
	t.scheduleDeletion()

	// The nack wins over the router's ack, so the messages stay stored for the redelivery.
	if mayBeDroppedUnseen(from.Arrival) {
		received.Nack()
	}
}

// mayBeDroppedUnseen reports whether returned messages are about to go to a GoChannel whose
// subscribers may have stopped, with no publisher of Install to return [ErrMaybeDropped].
// Without Install, a canceled context is the only sign of a shutdown.
func mayBeDroppedUnseen(arrival *inbound.Arrival) bool {
	if arrival.Subscription != nil {
		return false
	}
	// A GoChannel may pass on its publisher's context, whose cancellation isn't a shutdown.
	// Each redelivery would have that same context, so a nack would loop.
	if compat.ReadsFromGoChannel(arrival.Ctx) {
		return false
	}
	return errors.Is(arrival.Ctx.Err(), context.Canceled) && compat.PublishesToGoChannel(arrival.Ctx)
}

// TakeBack keeps the messages stored that were handed over for a consumed message which is now parked. An outer Retry has dropped them
// and passed that message on again, so its ack does not show that they are out. The failed pass may not know the event's key.
func (t *Tracker) TakeBack(consumed *message.Message) {
	t.publications.reportAll(consumed, unpublished)
}

// logIntercepted logs once for each handler, and raises no alert, because correct programs filter or replace returned messages.
func (t *Tracker) logIntercepted(info event.Info) {
	if _, isLogged := t.intercepted.LoadOrStore(info.Handler, true); !isLogged {
		t.Logger.Error("idempotency: other middleware has dropped or replaced returned messages, which now count as published; "+
			"unless that is intended, see docs/troubleshooting.md", nil, info.Fields())
	}
}

// Publish tries again until the messages are out, for the longest hold. Without that, a broker that drops a message after 20
// deliveries would drop the event while the publisher is down.
func (t *Tracker) Publish(pub message.Publisher, topic string, messages []*message.Message) error {
	if len(messages) == 0 {
		return pub.Publish(topic)
	}
	ctx := messages[0].Context()
	from, isOurs := ctx.Value(returnedBy{}).(*returned)
	// Another handler may have consumed the message and passed it on with its context.
	if !isOurs || from.tracker != t || from.Handler != message.HandlerNameFromCtx(ctx) {
		t.publications.noteStrays(messages)
		return pub.Publish(topic, messages...)
	}
	// Other middleware may have acked by now, and a decorator of the router may hide an error or a panic.
	result := unpublished
	t.publications.report(from.publication, underWay)
	defer func() { t.publications.report(from.publication, result) }()
	if err := t.publish(from.Source, func() error { return pub.Publish(topic, copies(messages)...) }); err != nil {
		return err
	}
	result = published
	from.Watch.Outages.CloseRecovered(true)
	return nil
}

// copies gives each try its own messages, because a publisher may change them in place, for example to encrypt them.
func copies(messages []*message.Message) []*message.Message {
	own := make([]*message.Message, len(messages))
	for i, msg := range messages {
		own[i] = msg.CopyWithContext()
		own[i].Payload = bytes.Clone(msg.Payload)
	}
	return own
}

// publish tries again until the router closes. It must not wait for Close, because the router may call that after all messages.
func (t *Tracker) publish(from Source, send func() error) (err error) {
	from.Watch.Resume()
	defer func() { from.Watch.StopPublishing(err) }()
	began := time.Now()
	for n := 1; ; n++ {
		from.Watch.Measure(from.Arrival.Ctx, fault.APublisher, nil, func() { err = send() })
		switch held := time.Since(began); {
		case err == nil:
			return nil
		case from.NotPublished != nil:
			from.NotPublished(err)
			return err
		case errors.Is(err, ErrMaybeDropped):
			return err
		case held >= t.MaxHold:
			t.unpublishable.Store(from.Key, err)
			return err
		case held >= limits.Noticeable:
			from.Watch.WaitFor(fault.APublisher, err)
		}
		if !wait.Backoff(from.Arrival.Ctx, limits.FirstBackoff, n) {
			return err
		}
	}
}

// topicMetadata says in stored messages where they go, so that another handler can publish them if theirs is gone.
const topicMetadata = "idempotency_topic"

// toStore returns copies whose metadata has what a later publication needs.
func toStore(produced []*message.Message, topic string) []*message.Message {
	stored := make([]*message.Message, len(produced))
	for i, msg := range produced {
		stored[i] = compat.WithDelay(msg)
		if topic != "" {
			stored[i].Metadata[topicMetadata] = topic
		}
	}
	return stored
}

func withoutTopic(stored []*message.Message) []*message.Message {
	for _, msg := range stored {
		delete(msg.Metadata, topicMetadata)
	}
	return stored
}
