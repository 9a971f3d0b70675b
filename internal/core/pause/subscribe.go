package pause

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/compat"
	"github.com/watermill-idempotency/idempotency/internal/core/limits"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
)

// Subscribe is sub.Subscribe that obeys the switch in ctx, if there is one. Each of the library's wrappers calls it, and has a
// [compat.Boundary]. Only the innermost call obeys, so the wrappers themselves stay subscribed during a pause.
func Subscribe(ctx context.Context, sub message.Subscriber, topic string) (<-chan *message.Message, error) {
	s := From(ctx)
	if s != nil && compat.KeepsEvents(sub) {
		s.isApplied.Store(true)
		return (&leaver{Switch: s, sub: sub, topic: topic}).start(ctx)
	}
	received, err := sub.Subscribe(ctx, topic)
	if s == nil || err != nil || s.isApplied.Swap(true) {
		return received, err
	}
	out := make(chan *message.Message)
	go s.withhold(ctx, received, out)
	return out, nil
}

// withhold passes no message on during a pause. The subscription stays, because its broker might lose events without one.
func (s *Switch) withhold(ctx context.Context, received <-chan *message.Message, out chan<- *message.Message) {
	defer close(out)
	var resumedAt time.Time
	for msg := range received {
		if s.IsOn() {
			if s.awaitActive(ctx) == nil {
				msg.Nack()
				continue
			}
			resumedAt = time.Now()
		}
		// The middleware would take an ack deadline that has passed during the pause for a fault. It is one if redeliveries keep it.
		if msg.Context().Err() != nil && time.Since(resumedAt) < limits.PauseGrace {
			wait.Sleep(ctx, limits.FirstBackoff)
			msg.Nack()
			continue
		}
		out <- msg
	}
}

// leaver ends its subscription for each pause. The events then wait at the broker, where no timeout and no rebalance concerns them.
// Kafka also lets a person reset the offsets only of a group without members.
type leaver struct {
	*Switch
	sub   message.Subscriber
	topic string

	// received is nil until the first subscription, and during is the phase that ends it.
	received <-chan *message.Message
	during   *phase
	// hasEvents reports whether the subscription has received any.
	hasEvents atomic.Bool
}

// start returns the messages of all subscriptions.
func (l *leaver) start(ctx context.Context) (<-chan *message.Message, error) {
	if current := l.phase.Load(); current.state == active {
		if err := l.subscribe(ctx, current); err != nil {
			return nil, err
		}
	}
	out := make(chan *message.Message)
	go func() {
		defer close(out)
		for ok := l.received != nil || l.resume(ctx); ok; ok = l.resume(ctx) {
			// The middleware settles the last messages, without which some subscribers never close their channel.
			for msg := range l.received {
				l.hasEvents.Store(true)
				out <- msg
			}
			if l.phase.Load() == l.during {
				return
			}
		}
	}()
	return out, nil
}

func (l *leaver) subscribe(ctx context.Context, during *phase) (err error) {
	ctx, end := context.WithCancel(ctx)
	if l.received, err = l.sub.Subscribe(ctx, l.topic); err != nil {
		end()
		return err
	}
	l.during = during
	l.hasEvents.Store(false)
	context.AfterFunc(during.ctx, func() { //nolint:contextcheck // The subscription ends with either context.
		// The standbys leave first. Otherwise each one that notices the pause later would get the events, and use up a delivery.
		if l.hasEvents.Load() && compat.CountsDeliveries(l.sub) {
			wait.Sleep(ctx, limits.PauseInterval)
		}
		end()
	})
	return nil
}

// resume subscribes when the handler is active. It reports false if ctx has ended before.
func (l *leaver) resume(ctx context.Context) bool {
	for isLogged := false; ; wait.Sleep(ctx, limits.PauseInterval) {
		current := l.awaitActive(ctx)
		if current == nil || ctx.Err() != nil {
			return false
		}
		err := l.subscribe(ctx, current)
		if err == nil {
			return true
		}
		if !isLogged && ctx.Err() == nil {
			l.logger.Error("idempotency: cannot subscribe after a pause; trying again until the broker accepts", err, nil)
			isLogged = true
		}
	}
}
