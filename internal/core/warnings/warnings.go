// Package warnings logs likely mistakes in a user's program. No method returns anything, so a warning cannot change what happens to a message.
package warnings

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/core/fault"
	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
	"github.com/watermill-idempotency/idempotency/internal/core/limits"
	"github.com/watermill-idempotency/idempotency/internal/core/logs"
)

// ackDeadline names the setting that users have to raise.
const ackDeadline = "the ack deadline: AckDeadline of watermill-sql, AckWaitTimeout of watermill-nats, MaxIdleTime of watermill-redisstream or VisibilityTimeout of SQS"

// Listener follows the deliveries of one middleware, as their tracer and as a listener for results. It is safe for concurrent use.
type Listener struct {
	Logger    watermill.LoggerAdapter
	Events    *event.Reader
	HasOwnKey bool
	// IsUnprotected reports whether a handler works outside of its transaction on purpose.
	IsUnprotected func(handler string) bool

	isAnyTxUsed                 atomic.Bool
	busy, earlyAck, slow, twice sync.Once
	// subscribers maps subscriber IDs to *subscriber.
	subscribers sync.Map
	rolledBack  rolledBack
}

// subscriber keeps each warning to one log line.
type subscriber struct {
	hasLoggedID, hasLoggedReplay atomic.Bool
	// duplicates counts those since the last event that was processed.
	duplicates atomic.Int64
	// handlers maps names to *handler.
	handlers sync.Map
}

type handler struct {
	// retryCheck runs once, because reading the stack is slow.
	retryCheck sync.Once
	// failed has the IDs of the events that have failed with unmarked errors since the last success, so redeliveries do not count.
	failed   sync.Map
	failures atomic.Int32
	writes   writes
}

// InstalledTwice logs a message that passes the middleware twice.
func (l *Listener) InstalledTwice(outer *handlerctx.Context) {
	l.twice.Do(func() {
		l.Logger.Info("idempotency: middleware installed twice on this handler; using the outer one", outer.Fields())
	})
}

// EarlyAck logs a message that is acked before its commit.
func (l *Listener) EarlyAck(info event.Info) {
	l.earlyAck.Do(func() {
		l.Logger.Error(logs.Mistake(logs.EarlyAck, "idempotency: message acked before its transaction committed; remove middleware.InstantAck and let only the router ack"), nil, info.Fields())
	})
}

// SlowHandler logs a handler that outlasts the broker's deadline.
func (l *Listener) SlowHandler(handler, subscriberID string) {
	l.slow.Do(func() {
		l.Logger.Error("idempotency: handler takes longer than the broker waits for the ack, so events are redelivered; raise "+ackDeadline,
			nil, watermill.LogFields{"handler": handler, "subscriber": subscriberID})
	})
}

// TxTaken notes the use, and logs a middleware.Retry inside of the transaction.
func (l *Listener) TxTaken(s *handlerctx.Context) {
	h := l.handler(s.Key.SubscriberID, s.Handler)
	l.noteUse(h)
	h.retryCheck.Do(func() {
		if handlerctx.HasInnerRetry() {
			l.Logger.Error(logs.Mistake(logs.InnerRetry, "idempotency: middleware.Retry runs inside the transaction and may commit the writes of a failed run; "+
				"remove it and use WithRetries"), nil, s.Fields())
		}
	})
}

// Identified logs the mistakes that show before the claim.
func (l *Listener) Identified(info event.Info, msg *message.Message, plainID string) {
	l.checkOuterTx(msg.Context(), info)
	l.checkID(info, msg, plainID)
}

// checkID logs if the key has passed over an ID of the message. Stored claims depend on the key, so only the user can
// change it.
func (l *Listener) checkID(info event.Info, msg *message.Message, plainID string) {
	s := entry[subscriber](&l.subscribers, info.SubscriberID)
	if s.hasLoggedID.Load() {
		return
	}
	label, warning := logs.ByteOrderMark, ""
	if l.HasOwnKey {
		if l.Events.BOMChangesID(msg, plainID) {
			warning = "idempotency: a byte order mark changes the ID of a CloudEvent, so repeats may be processed twice; " +
				"remove the mark in the producer, or set WithKey(CloudEventKey)"
		}
	} else if found, key := event.UnusedID(msg); found != "" {
		label, warning = logs.UnusedID(found), fmt.Sprintf("idempotency: using the UUID although the message has %s, so repeats may be processed twice; "+
			"set WithKey(%s), or WithKey(UUIDKey) if repeats keep their UUID", found, key)
	}
	if warning != "" && !s.hasLoggedID.Swap(true) {
		l.Logger.Error(logs.Mistake(label, warning), nil, info.Fields())
	}
}

// Listen is an [event.Listener].
func (l *Listener) Listen(_ context.Context, r event.Result) {
	// A slow duplicate has probably waited for another delivery that held the claim.
	if r.Outcome == event.Duplicate && r.Took.Claim > limits.Noticeable {
		l.busy.Do(func() {
			l.Logger.Info("idempotency: event arrived again while its handler was running; if the broker redelivered it, raise "+ackDeadline, r.Fields())
		})
	}
	if r.SubscriberID != "" {
		h := l.handler(r.SubscriberID, r.Handler)
		l.countUnused(h, r)
		l.countFailures(h, r)
		l.countDuplicates(r)
	}
}

// countFailures logs once for each long series of failures, because that is how an unmarked outage looks.
func (l *Listener) countFailures(h *handler, r event.Result) {
	switch {
	case r.Outcome == event.Processed && h.failures.Load() > 0:
		h.failed.Clear()
		h.failures.Store(0)
	case r.Outcome == event.Failed && h.failures.Load() < limits.ManyFailures && !errors.Is(r.Err, fault.ErrPermanent):
		if _, isKnown := h.failed.LoadOrStore(r.EventID, nil); !isKnown && h.failures.Add(1) == limits.ManyFailures {
			l.Logger.Error("idempotency: many events fail in a row; return idempotency.Unavailable(err) if another service is down, "+
				"or idempotency.Permanent(err) if no retry can help", nil, watermill.LogFields{"handler": r.Handler, "subscriber": r.SubscriberID})
		}
	}
}

// countDuplicates logs a long series of duplicates, because a rebuild that has kept its claims skips every event without an error.
// An ordinary replay looks the same, so the line is not an error.
func (l *Listener) countDuplicates(r event.Result) {
	switch s := entry[subscriber](&l.subscribers, r.SubscriberID); {
	case r.Outcome == event.Processed:
		s.duplicates.Store(0)
	case r.Outcome == event.Duplicate && s.duplicates.Add(1) == limits.ManyDuplicates && !s.hasLoggedReplay.Swap(true):
		l.Logger.Info("idempotency: skipping many duplicates in a row, which is normal in a replay; "+
			"if you are rebuilding emptied tables, delete the subscriber's claims with Purge and start over",
			watermill.LogFields{"subscriber": r.SubscriberID, "duplicates": limits.ManyDuplicates})
	}
}

func (l *Listener) handler(subscriberID, name string) *handler {
	return entry[handler](&entry[subscriber](&l.subscribers, subscriberID).handlers, name)
}

// entry returns the value of a key, which it adds if necessary.
func entry[T any](m *sync.Map, key string) *T {
	value, ok := m.Load(key)
	if !ok {
		value, _ = m.LoadOrStore(key, new(T))
	}
	return value.(*T) //nolint:forcetypeassert // Nothing else is stored.
}
