package install

import (
	"context"
	"fmt"
	"sync"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/contract"
	"github.com/watermill-idempotency/idempotency/internal/core/compat"
	"github.com/watermill-idempotency/idempotency/internal/core/inbound"
	"github.com/watermill-idempotency/idempotency/internal/core/rerun"
)

// subscribeForReplay takes the place of [subscription.Subscribe] in the replay command's process.
//
//nolint:contextcheck // Each message has its own context.
func (s *subscription) subscribeForReplay(
	ctx context.Context, session *rerun.Session, topic string,
) (<-chan *message.Message, error) {
	launch, name, isFound := s.joinLaunch()
	seat := s.currentSeat()
	seat.expectHandler(ctx)

	// Publishing what other instances have left behind is their job.
	s.firstEvent.Do(func() {})
	if s.publisher != nil {
		s.publisher.isReplaying = true
	}

	shutdown, beginShutdown := inbound.NewShutdown(ctx)
	ctx, stop := context.WithCancel(ctx)
	s.onClose = append(s.onClose, beginShutdown, stop)
	out, send := newPipe(ctx)

	id, isProtected := s.protectedID(name)
	if !isFound || !isProtected {
		return out, nil
	}
	session.SubscriberIDs = append(session.SubscriberIDs, id)
	if id != session.SubscriberID {
		return out, nil
	}

	h := &rerun.Handler{
		Topic:   topic,
		Events:  s.installation.installer.Runner.Events,
		History: session.History,
		Receive: func(msg *message.Message) *message.Message {
			msg.SetContext(compat.WithHandler(msg.Context(), name, topic))
			return msg
		},
		Deliver: func(msg *message.Message) {
			if !seat.awaitHandler(ctx.Done()) {
				msg.Nack()
				return
			}
			inbound.Receive(ctx, s, shutdown, msg)
			send(msg)
		},
	}
	session.Handlers = append(session.Handlers, h)

	if h.History == nil && compat.HasHistory(s.Subscriber) {
		return out, s.useOwnHistory(s.describeHandler(ctx, name, topic, launch), h)
	}
	return out, nil
}

// useOwnHistory gets h's history from the broker's subscriber. The messages go through the wrappers
// around that subscriber, which may decrypt them, for example.
func (s *subscription) useOwnHistory(ctx context.Context, h *rerun.Handler) error {
	unwrapped, send := newPipe(ctx)
	replay := func(history contract.History) <-chan *message.Message {
		h.History = history
		return unwrapped
	}

	received, err := s.Subscriber.Subscribe(context.WithValue(ctx, contract.ReplayKey{}, replay), h.Topic)
	if err != nil {
		return fmt.Errorf("get the topic's history: %w", err)
	}

	h.Receive = func(msg *message.Message) *message.Message {
		send(msg)
		select {
		case result := <-received:
			return result
		case <-msg.Acked():
		case <-msg.Nacked():
		}
		return nil
	}
	return nil
}

// newPipe returns a channel that's closed when ctx is canceled. From then on, send nacks its message.
func newPipe(ctx context.Context) (_ <-chan *message.Message, send func(*message.Message)) {
	var mu sync.Mutex // keeps a send from racing with the close
	messages := make(chan *message.Message)

	context.AfterFunc(ctx, func() {
		mu.Lock()
		defer mu.Unlock()
		close(messages)
	})

	return messages, func(msg *message.Message) {
		mu.Lock()
		defer mu.Unlock()

		if ctx.Err() == nil {
			select {
			case messages <- msg:
				return
			case <-ctx.Done():
			}
		}
		msg.Nack()
	}
}
