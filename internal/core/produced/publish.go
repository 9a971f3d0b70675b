package produced

import (
	"bytes"
	"context"
	"errors"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/fault"
	"github.com/watermill-idempotency/idempotency/internal/limits"
	"github.com/watermill-idempotency/idempotency/internal/wait"
)

// ErrMaybeDropped means that a publisher's success can't be trusted, so the messages must stay
// stored.
var ErrMaybeDropped = errors.New("idempotency: the GoChannel may have no subscribers left during the shutdown; " +
	"the handler's returned messages are still in the database, and will be published again later")

// Publish publishes a handler's returned messages, and retries for up to MaxHold. If it relied on
// redeliveries instead, a broker with a delivery limit would drop the event while the publisher is
// down. Messages that didn't come from [Tracker.HandOver] are passed straight through.
func (t *Tracker) Publish(publisher message.Publisher, topic string, messages []*message.Message) error {
	if len(messages) == 0 {
		return publisher.Publish(topic)
	}

	handedOver, ok := t.handoverOf(messages[0].Context())
	if !ok {
		t.publications.markNotIntercepted(messages)
		return publisher.Publish(topic, messages...)
	}

	// Record the result here rather than infer it from the ack. Other middleware may have acked
	// already, and another publisher decorator may swallow an error or a panic.
	t.publications.report(handedOver.publication, statusInProgress)
	result := statusUnpublished
	defer func() {
		t.publications.report(handedOver.publication, result)
	}()

	err := t.sendWithRetries(handedOver.Source, func() error {
		return publisher.Publish(topic, DeepCopies(messages...)...)
	})
	if err != nil {
		return err
	}
	result = statusPublished

	handedOver.Watch.Outages.RecordPublished()
	return nil
}

// handoverOf returns the handover in a returned message's context, if the message has one of its
// own.
func (t *Tracker) handoverOf(ctx context.Context) (*handover, bool) {
	h, ok := ctx.Value(handoverKey{}).(*handover)
	if !ok {
		return nil, false
	}

	// Another handler may have consumed the message and returned it with the same context.
	if h.tracker != t || h.Handler != message.HandlerNameFromCtx(ctx) {
		return nil, false
	}
	return h, true
}

// sendWithRetries calls send until it succeeds, MaxHold has passed or the router shuts down. It
// learns of a shutdown from the consumed message's context, because the router may not close the
// publisher until all messages are finished.
//
// It doesn't retry for a parked event or after [ErrMaybeDropped]. Once MaxHold has passed, it
// leaves the error in t.unpublishable, so that [Tracker.backOffOrGiveUp] fails the redelivery.
func (t *Tracker) sendWithRetries(from Source, send func() error) (err error) {
	from.Watch.Resume()
	defer func() {
		from.Watch.ReportPublishEnded(err)
	}()

	timedSend := func() error {
		defer from.Watch.Begin(from.Arrival.Ctx, fault.ReasonPublisher, nil).End()
		return fault.Usable(send())
	}

	began := time.Now()
	for attempt := 1; ; attempt++ {
		err = timedSend()
		if err == nil {
			return nil
		}
		held := time.Since(began)

		// A parked event is retried from the parking table instead.
		if from.isParked() {
			from.NotPublished(err)
			return err
		}
		if errors.Is(err, ErrMaybeDropped) {
			return err
		}
		if held >= t.MaxHold {
			t.unpublishable.Store(from.Key, err)
			return err
		}

		if held >= limits.NoticeableWait {
			from.Watch.ReportWait(fault.ReasonPublisher, err)
		}
		if !wait.Backoff(from.Arrival.Ctx, limits.FirstBackoff, attempt) {
			return err
		}
	}
}

// DeepCopies returns copies that a publisher or middleware may modify in place, for example to encrypt
// them.
func DeepCopies(messages ...*message.Message) []*message.Message {
	copies := make([]*message.Message, len(messages))
	for i, msg := range messages {
		copies[i] = msg.CopyWithContext()
		copies[i].Payload = bytes.Clone(msg.Payload)
	}
	return copies
}
