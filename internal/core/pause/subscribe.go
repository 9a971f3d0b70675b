package pause

import (
	"context"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/compat"
	"github.com/watermill-idempotency/idempotency/internal/limits"
	"github.com/watermill-idempotency/idempotency/internal/wait"
)

// Subscribe is like sub.Subscribe, but delivers no messages while the [Switch] in ctx, if any, is
// paused. If the broker is known to keep events without a subscription, it unsubscribes during a
// pause. Otherwise it stays subscribed and withholds the messages.
//
// The subscriber wrappers in packages install and parking each call Subscribe, so the calls may be
// nested. Only the innermost one enforces the pause, which keeps the wrappers themselves
// subscribed: a wrapper's [compat.Boundary] hides the broker from the outer calls, and they then
// find the switch already enforced.
func Subscribe(ctx context.Context, sub message.Subscriber, topic string) (<-chan *message.Message, error) {
	s := From(ctx)
	if s == nil {
		return sub.Subscribe(ctx, topic)
	}

	if compat.KeepsEvents(sub) {
		s.isEnforced.Store(true)
		r := &resubscriber{pause: s, sub: sub, topic: topic}
		return r.start(ctx)
	}

	received, err := sub.Subscribe(ctx, topic)
	if err != nil {
		return nil, err
	}

	// Check only after subscribing, so that a nested call gets to enforce the pause first.
	wasEnforced := s.isEnforced.Swap(true)
	if wasEnforced {
		return received, nil
	}

	out := make(chan *message.Message)
	go s.forwardWhileActive(ctx, received, out)
	return out, nil
}

// forwardWhileActive passes messages from received to out, and blocks for as long as the handler is
// paused.
func (s *Switch) forwardWhileActive(
	ctx context.Context,
	received <-chan *message.Message,
	out chan<- *message.Message,
) {
	defer close(out)

	var resumedAt time.Time
	for msg := range received {
		if s.IsPaused() {
			_, isResumed := s.awaitActive(ctx)
			if !isResumed {
				msg.Nack()
				continue
			}
			resumedAt = time.Now()
		}

		// If the ack deadline passed during the pause, return the message ourselves, or the
		// middleware would log it as a problem. We only do so shortly after resuming, because a
		// subscriber that keeps redelivering with an expired context really is a problem.
		expiredDuringPause := msg.Context().Err() != nil && time.Since(resumedAt) < limits.PauseGrace
		if expiredDuringPause {
			// The delay prevents a busy loop if the message comes straight back with an expired
			// context.
			wait.Sleep(ctx, limits.FirstBackoff)
			msg.Nack()
			continue
		}

		out <- msg
	}
}
