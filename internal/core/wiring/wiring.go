// Package wiring checks a handler's subscriber just before the handler subscribes. It refuses wiring
// that is known to lose events or hang, and logs the settings that a correct program may have too.
package wiring

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/compat"
	"github.com/watermill-idempotency/idempotency/internal/core/inbound"
	"github.com/watermill-idempotency/idempotency/internal/fault"
)

// Handler describes the handler that is subscribing. An unprotected handler only needs a Name.
type Handler struct {
	// Name is empty if the caller doesn't know it.
	Name string

	SubscriberID string
	Logger       watermill.LoggerAdapter

	// Store holds the handler's claims. It's nil if the router has no call to Install.
	Store interface{ Identity() string }

	// IsCoveredByDefault reports whether the handler is protected although the user hasn't chosen
	// it. It may be nil.
	IsCoveredByDefault func() bool
}

func (h Handler) isProtected() bool {
	return h.SubscriberID != ""
}

// readerKey finds the *[reader] in a subscription's context. [Check] sets it, and reads it when a
// nested wrapper checks again. It can't be an argument, because it has to pass through Watermill's
// Subscriber interface.
type readerKey struct{}

// Check returns an error that wraps [fault.ErrSetup] if the handler mustn't subscribe to topic
// through sub. Otherwise, it returns the context to pass to sub.Subscribe, and the handler counts as
// subscribed until ctx is canceled or end is called.
//
// The subscriber wrappers in packages install and parking each call it, so the calls may be nested.
// Nothing is checked twice, because a wrapper's [compat.Boundary] hides the settings from all but
// the innermost call.
func Check(
	ctx context.Context, handler Handler, sub message.Subscriber, topic string,
) (_ context.Context, end func(), _ error) {
	r := newReader(ctx, handler, sub, topic)

	if err := r.checkSettings(); err != nil {
		return ctx, nil, err
	}
	if err := r.register(); err != nil {
		return ctx, nil, err
	}
	context.AfterFunc(ctx, r.unregister)

	r.logUnsafeSettings()
	if r.settings.DropsNacked {
		ctx = inbound.WithNacksDropped(ctx)
	}
	return context.WithValue(ctx, readerKey{}, r), r.unregister, nil
}

// newReader combines what the caller knows with what an outer check has found.
func newReader(ctx context.Context, handler Handler, sub message.Subscriber, topic string) *reader {
	r := &reader{
		Handler:   handler,
		topic:     topic,
		settings:  compat.SettingsOf(sub, topic),
		isWrapped: compat.HasUserWrapper(sub),
		ctxErr:    ctx.Err,
	}

	// A handler may start another with a context that it has derived from a message's.
	outer, ok := ctx.Value(readerKey{}).(*reader)
	if ok && (handler.Name == "" || handler.Name == outer.Name) {
		r.isWrapped = r.isWrapped || outer.isWrapped

		// The outer check's handler wins unless only the caller protects it, because either call
		// may come from a middleware that leaves the handler out.
		if outer.isProtected() || !handler.isProtected() {
			r.Handler = outer.Handler
		}
	}

	r.Name = cmp.Or(r.Name, r.SubscriberID)
	if r.Store != nil {
		r.storeIdentity = r.Store.Identity()
		r.pools = compat.SharedPools(sub, r.Store)
	}
	return r
}

// checkSettings refuses the settings that lose events no matter what other handlers do.
func (r *reader) checkSettings() error {
	if !r.isProtected() {
		return nil
	}

	var errs []error
	if r.settings.AcksByItself {
		errs = append(errs, refusal("the NATS client acks the events of handler %q before they're processed, "+
			"so a database outage or a deployment would lose them; "+
			"add nats.ManualAck() to the subscriber's JetStream.SubscribeOptions (see docs/guides/nats.md)", r.Name))
	}

	ownQueue := r.settings.OwnQueue
	if ownQueue != "" && r.IsCoveredByDefault != nil && r.IsCoveredByDefault() {
		errs = append(errs, refusal("every instance of handler %q receives each event, because %s, "+
			"but only one of them would run it; if all of them should, exclude the handler with WithHandlers; "+
			"otherwise, have the instances share a durable queue or consumer group, "+
			"or to protect the handler as it is, call Install(router, %q) or have WithHandlers list the protected handlers", r.Name, ownQueue, r.Name))
	}
	return errors.Join(errs...)
}

// logUnsafeSettings logs each setting that can lose events. Any of them may be deliberate, so they
// don't count as wiring mistakes, which would raise an alert.
func (r *reader) logUnsafeSettings() {
	if !r.isProtected() {
		return
	}
	s := r.settings

	if s.HasNoGroup {
		r.log("the subscriber has no consumer group; "+
			"set ConsumerGroup (see docs/guides/kafka-existing.md#an-existing-subscriber)",
			errors.New("without a consumer group, Kafka doesn't remember which events were left unfinished"))
	}

	if s.StartsAtNewest {
		r.log("the subscriber starts at OffsetNewest; commit the consumer group's offsets, "+
			"then switch to OffsetOldest (see docs/guides/kafka-existing.md#an-existing-subscriber)",
			errors.New("existing events will be skipped on any partition with no committed offset, as in a new topic"))
	}

	if s.DropsNacked {
		r.log("the subscriber has NoRequeueOnNack enabled; unless the queue has a dead-letter exchange, "+
			"add parking.Wrap or a PoisonQueue for failed events and then turn the setting off "+
			"(see docs/guides/rabbitmq-existing.md#keep-an-existing-dead-letter-exchange)",
			errors.New("RabbitMQ will drop or dead-letter healthy events that the subscriber nacks during a shutdown"))
	}

	if s.HasTransientQueue {
		r.log("the queue does not survive a restart; replace it with a durable queue that has a fixed name "+
			"(see docs/guides/rabbitmq-existing.md#replace-a-queue)",
			errors.New("the queue is non-durable, auto-delete or exclusive, so RabbitMQ will delete it and its events"))
	}
}

func (r *reader) log(line string, reason error) {
	fields := watermill.LogFields{"handler": r.Name, "subscriber": r.SubscriberID, "topic": r.topic}
	r.Logger.Error("idempotency: "+line, reason, fields)
}

func refusal(format string, args ...any) error {
	return fmt.Errorf("idempotency: %w: %s", fault.ErrSetup, fmt.Sprintf(format, args...))
}
