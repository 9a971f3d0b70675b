package install

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"sync"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/contract"
	"github.com/watermill-idempotency/idempotency/internal/core/compat"
	"github.com/watermill-idempotency/idempotency/internal/core/fault"
	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
	"github.com/watermill-idempotency/idempotency/internal/core/inbound"
	"github.com/watermill-idempotency/idempotency/internal/core/logs"
	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/internal/core/settings"
	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// decorate wraps the publisher and the subscriber of each handler. Decorators do not learn their handler. But the router decorates
// one handler at a time, its publisher first, so each subscriber belongs to the last publisher.
func (in *installation) decorate(router *message.Router) {
	var last *publisher
	isPaired := false
	router.AddPublisherDecorators(func(pub message.Publisher) (message.Publisher, error) {
		isPaired = true
		// The router compares the result with nil.
		if pub == nil {
			return nil, nil
		}
		if !compat.IsDisabled(pub) {
			in.idle.MayPublish.Store(true)
		}
		last = &publisher{Publisher: pub, m: in.m}
		return last, nil
	})
	// Decorators run after all plugins, and under the lock of the router's handlers.
	handlers := slices.Sorted(maps.Keys(router.Handlers()))
	router.AddSubscriberDecorators(func(sub message.Subscriber) (message.Subscriber, error) {
		if !isPaired {
			return nil, fmt.Errorf("idempotency: %w: this Watermill starts handlers in an unknown way, so messages could reach the wrong publisher; "+
				"use a version from docs/versions.md", fault.ErrSetup)
		}
		in.innermost.beforeSubscribe()
		in.logUnmatched(router, slices.Clone(handlers))
		in.leftOut.isEveryHandler.Store(!slices.ContainsFunc(append(compat.HandlerNames(router), handlers...), in.covers))
		s := &subscription{Subscriber: sub, installation: in, router: router, publisher: last}
		last, isPaired = nil, false
		return s, nil
	})
}

// subscription decorates the subscriber of one handler. It sees each message before all middleware does.
type subscription struct {
	_ compat.Boundary
	message.Subscriber
	installation *installation
	router       *message.Router
	// publisher is nil if the handler's is.
	publisher  *publisher
	firstEvent sync.Once
	closing    <-chan struct{}
	// onClose has what Close must end itself, because the context of a handler that was added after router.Run may end only afterwards.
	onClose []context.CancelFunc
}

// Subscribe implements message.Subscriber. The router ends ctx when it closes or fails to start.
//
//nolint:contextcheck // Messages and background jobs have their own contexts.
func (s *subscription) Subscribe(ctx context.Context, topic string) (<-chan *message.Message, error) {
	end := s.installation.subscribe(topic)
	s.installation.readers.add(ctx, topic)
	handler, isFound := s.handler()
	if m := s.installation.m; isFound {
		id := s.protectedID(handler)
		ctx = s.obeyPause(ctx, id)
		ctx = settings.Check(ctx, settings.Handler{Name: handler, SubscriberID: id, Logger: m.Logger}, s.Subscriber, topic)
	} else if m.MayPause {
		m.Logger.Error(logs.Mistake(logs.CannotPause, "idempotency: WithPause cannot find a handler, which therefore ignores pauses; "+
			"add plugins that wrap subscribers before Install, and use a Watermill from docs/versions.md"), nil, watermill.LogFields{"topic": topic})
	}
	hosting, stopHosting := parked.WithHost(ctx, s.host)
	received, err := pause.Subscribe(context.WithValue(hosting, contract.MistakeKey{}, logs.MistakeOfSubscriber), s.Subscriber, topic)
	stopHosting()
	if err != nil {
		end()
		return nil, err
	}
	s.installation.innermost.subscribed(ctx)
	if isFound {
		s.checkHistory(ctx, handler, topic)
	}
	shutdown, beginShutdown := inbound.NewShutdown(ctx)
	s.closing, s.onClose = ctx.Done(), append(s.onClose, beginShutdown)
	if !isFound || s.installation.covers(handler) {
		s.guardGoChannel(shutdown.Closing)
	}
	context.AfterFunc(ctx, end)
	noted := make(chan *message.Message)
	go func() {
		for msg := range received {
			if s.installation.covers(message.HandlerNameFromCtx(msg.Context())) {
				inbound.Receive(ctx, s, shutdown, msg)
			} else {
				s.installation.leftOut.add(msg, s.installation.m.Logger)
			}
			noted <- msg
		}
		// The router's Close may return before ctx ends, but it waits for this channel.
		beginShutdown()
		end()
		close(noted)
	}()
	return noted, nil
}

// obeyPause returns a context in which the subscription obeys the pause of a subscriber ID. An unprotected handler has none.
func (s *subscription) obeyPause(ctx context.Context, id string) context.Context {
	m := s.installation.m
	if !m.MayPause || id == "" {
		return ctx
	}
	ctx, stop := context.WithCancel(ctx)
	s.onClose = append(s.onClose, stop)
	return m.Pauses.Obey(ctx, id)
}

// protectedID returns the subscriber ID of a handler, or "" if this middleware does not protect it.
func (s *subscription) protectedID(handler string) string {
	if !s.installation.covers(handler) {
		return ""
	}
	// A handler that was added after router.Run may have its ID only in its tag so far.
	return cmp.Or(tagsOf(s.router)[handler].SubscriberID, s.installation.idOf(handler))
}

// handler returns the name of the one handler that has this decorator. Call it only from Subscribe, as [compat.SubscriberFields] says.
func (s *subscription) handler() (name string, ok bool) {
	for name := range compat.SubscriberFields(s.router, reflect.ValueOf(s).Equal) {
		return name, true
	}
	return "", false
}

// Close implements message.Subscriber. It begins the shutdown, and ends the wait for a resume.
func (s *subscription) Close() error {
	s.installation.isRouterClosing.Store(true)
	for _, end := range s.onClose {
		end()
	}
	return s.Subscriber.Close()
}

// SubscriberID implements [inbound.Subscription].
func (s *subscription) SubscriberID(handler string) (string, error) {
	return s.installation.roster.idOf(s.installation.m, handler)
}

// Delivered implements [inbound.Subscription]. The first event starts the recovery, because only messages carry the handler's name.
func (s *subscription) Delivered(ctx context.Context, subscriberID string) {
	s.firstEvent.Do(func() {
		m := s.installation.m
		s.installation.idle.Settle(subscriberID)
		if p := s.publisher; p != nil && m.Produced.Finder != nil && !compat.HasNoPublisher(ctx) {
			p.startOnce.Do(func() { p.stopRecovery = m.Produced.Recover(ctx, subscriberID, p.Publisher, m, s.closing) })
		}
	})
}

// publisher decorates the publisher of a handler.
type publisher struct {
	message.Publisher
	m *Installer

	// startOnce keeps recovery from starting after Close. stopRecovery is nil unless it has started.
	startOnce    sync.Once
	stopRecovery func()
}

// Publish implements message.Publisher.
func (p *publisher) Publish(topic string, messages ...*message.Message) error {
	for _, msg := range messages {
		// A handler that is left out may have returned the message with the context of its own, ended transaction.
		msg.SetContext(handlerctx.WithScope(msg.Context(), handlerctx.Committed))
	}
	return p.m.Produced.Publish(p.Publisher, topic, messages)
}

// Close implements message.Publisher. The router waits for it, so background jobs can finish before the process ends.
func (p *publisher) Close() error {
	p.startOnce.Do(func() {})
	if p.stopRecovery != nil {
		p.stopRecovery()
	}
	errs := []error{p.m.Produced.Flush()}
	for _, job := range p.m.Jobs {
		errs = append(errs, job.Flush())
	}
	return errors.Join(append(errs, p.Publisher.Close())...)
}
