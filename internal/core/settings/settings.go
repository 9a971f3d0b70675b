// Package settings logs the settings of a subscriber with which a protected handler loses events.
package settings

import (
	"context"
	"errors"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/contract"
	"github.com/watermill-idempotency/idempotency/internal/core/compat"
)

// Handler is the handler that subscribes. If it is not protected, it has no SubscriberID and needs no Logger.
type Handler struct {
	Name, SubscriberID string
	Logger             watermill.LoggerAdapter
}

type handlerKey struct{}

// Check logs the settings of sub, and returns the context for its Subscribe. The handler counts as subscribed until ctx ends.
//
// Each of the library's wrappers calls Check, and has a [compat.Boundary]. So only the innermost call sees the settings, and nothing is
// logged twice. That call takes the handler from the context, because it may belong to a middleware that leaves the handler out.
func Check(ctx context.Context, h Handler, sub message.Subscriber, topic string) context.Context {
	if outer, ok := ctx.Value(handlerKey{}).(Handler); ok && (outer.isProtected() || !h.isProtected()) {
		h = outer
	}
	found := compat.SettingsOf(sub, topic)
	r := &reader{Handler: h, sub: sub, topic: topic, source: found.Source, ended: ctx.Err}
	if h.isProtected() {
		r.logLosses(found)
	}
	if competitor := r.join(ctx); competitor != nil {
		logCompetition(r, competitor)
		ctx = context.WithValue(ctx, contract.CompetesKey{}, true)
	}
	return context.WithValue(ctx, handlerKey{}, h)
}

func (h Handler) isProtected() bool { return h.SubscriberID != "" }

// logLosses notes no mistake in the wiring, because each of these settings may be deliberate.
func (r *reader) logLosses(s compat.Settings) {
	if s.HasNoGroup {
		r.log("the subscriber has no consumer group; set ConsumerGroup, as docs/guides/kafka.md#an-existing-subscriber shows",
			errors.New("without one, Kafka does not remember which events are unfinished when the service stops"))
	}
	if s.StartsAtNewest {
		r.log("the subscriber starts at OffsetNewest; commit the group's offsets, and then set OffsetOldest, "+
			"as docs/guides/kafka.md#an-existing-subscriber shows",
			errors.New("it skips the events of each partition without an offset, such as those of a new topic"))
	}
	if s.DropsNacked {
		r.log("the subscriber has NoRequeueOnNack; turn that off, and let parking.Wrap or a PoisonQueue take failed events",
			errors.New("at a shutdown or in an outage, RabbitMQ drops healthy events or makes dead letters of them"))
	}
	if s.HasTransientQueue {
		r.log("the queue does not survive a restart; replace it with a durable one that has a fixed name, "+
			"as docs/guides/rabbitmq.md#replace-a-queue shows",
			errors.New("without Durable, or with AutoDelete or Exclusive, RabbitMQ deletes a queue with its events"))
	}
}

func (r *reader) log(line string, reason error) {
	r.Logger.Error("idempotency: "+line, reason, watermill.LogFields{"handler": r.Name, "subscriber": r.SubscriberID, "topic": r.topic})
}
