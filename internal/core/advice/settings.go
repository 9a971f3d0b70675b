package advice

import (
	"context"
	"errors"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/contract"
	"github.com/watermill-idempotency/idempotency/internal/core/compat"
	"github.com/watermill-idempotency/idempotency/internal/core/inbound"
)

// Handler describes the handler that is subscribing. An unprotected handler has no SubscriberID and
// doesn't need a Logger.
type Handler struct {
	Name         string
	SubscriberID string
	Logger       watermill.LoggerAdapter
}

func (h Handler) isProtected() bool {
	return h.SubscriberID != ""
}

// handlerKey finds the [Handler] in a subscription's context. [CheckSubscriber] sets it, and
// [resolveHandler] reads it when a nested wrapper checks again. It can't be an argument, because it
// has to pass through Watermill's Subscriber interface.
type handlerKey struct{}

// CheckSubscriber logs any of sub's settings that can lose events, and returns the context to pass
// to sub.Subscribe. The handler counts as subscribed until ctx is canceled.
//
// The subscriber wrappers in packages install and parking each call it, so the calls may be nested.
// Nothing is logged twice, because a wrapper's [compat.Boundary] hides the settings from all but
// the innermost call.
func CheckSubscriber(ctx context.Context, handler Handler, sub message.Subscriber, topic string) context.Context {
	handler = resolveHandler(ctx, handler)
	found := compat.SettingsOf(sub, topic)
	r := &reader{
		Handler: handler,
		sub:     sub,
		topic:   topic,
		source:  found.Source,
		ctxErr:  ctx.Err,
	}

	if handler.isProtected() {
		r.logUnsafeSettings(found)
	}

	if found.DropsNacked {
		ctx = inbound.WithNacksDropped(ctx)
	}

	competitor := r.register(ctx)
	if competitor != nil {
		logCompetition(r, competitor)

		// Tell the subscribers of kafkamessage and amqpmessage not to log the problem again.
		ctx = context.WithValue(ctx, contract.CompetesKey{}, true)
	}

	return context.WithValue(ctx, handlerKey{}, handler)
}

// resolveHandler chooses between the caller's description of the handler and one from an outer
// check. The outer one wins unless only the caller protects the handler, because the innermost call
// may come from a middleware that leaves the handler out.
func resolveHandler(ctx context.Context, own Handler) Handler {
	outer, ok := ctx.Value(handlerKey{}).(Handler)
	if !ok {
		return own
	}

	if own.isProtected() && !outer.isProtected() {
		return own
	}
	return outer
}

// logUnsafeSettings logs each setting that can lose events. Any of them may be deliberate, so they
// don't count as wiring mistakes, which would raise an alert.
func (r *reader) logUnsafeSettings(s compat.Settings) {
	if s.HasNoGroup {
		r.log("the subscriber has no consumer group; "+
			"set ConsumerGroup (see docs/guides/kafka.md#an-existing-subscriber)",
			errors.New("without a consumer group, Kafka doesn't remember which events were left unfinished"))
	}

	if s.StartsAtNewest {
		r.log("the subscriber starts at OffsetNewest; commit the consumer group's offsets, "+
			"then switch to OffsetOldest (see docs/guides/kafka.md#an-existing-subscriber)",
			errors.New("existing events will be skipped on any partition with no committed offset, as in a new topic"))
	}

	if s.DropsNacked {
		r.log("the subscriber has NoRequeueOnNack enabled; unless the queue has a dead-letter exchange, "+
			"add parking.Wrap or a PoisonQueue for failed events and then turn the setting off "+
			"(see docs/guides/rabbitmq.md#keep-an-existing-dead-letter-exchange)",
			errors.New("RabbitMQ will drop or dead-letter healthy events that the subscriber nacks during a shutdown"))
	}

	if s.HasTransientQueue {
		r.log("the queue does not survive a restart; replace it with a durable queue that has a fixed name "+
			"(see docs/guides/rabbitmq.md#replace-a-queue)",
			errors.New("the queue is non-durable, auto-delete or exclusive, so RabbitMQ will delete it and its events"))
	}
}

func (r *reader) log(line string, reason error) {
	fields := watermill.LogFields{"handler": r.Name, "subscriber": r.SubscriberID, "topic": r.topic}
	r.Logger.Error("idempotency: "+line, reason, fields)
}
