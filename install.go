package idempotency

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"
	"weak"

	"github.com/ThreeDotsLabs/watermill/message"
)

// Install makes all handlers of the router idempotent, or only those with the given names. Call it anywhere before
// router.Run. The middleware goes inside all others that are added before router.Run. So Retry, PoisonQueue and the like see
// a message only after its transaction has ended.
//
// Mistakes end router.Run with an error that wraps [ErrSetup], such as a name that no handler has, or two handlers with one
// subscriber ID. If one subscriber has several topics, such as a retry topic, name its handlers in one call and set
// [WithSubscriberID].
//
// The router publishes the messages that handlers return. If that fails, Install makes it try again, see [WithMaxHold]. If an
// instance dies before it has published them, another one does, even if the broker does not redeliver the event. Such
// messages do not pass the router's middleware and publisher decorators.
func (m *Middleware) Install(router *message.Router, handlers ...string) {
	if router.IsRunning() {
		m.logger.Error("idempotency: Install has no effect after router.Run; call it before", nil, nil)
		return
	}
	router.AddPlugin(func(router *message.Router) error {
		if err := m.install(router, handlers); err != nil {
			return fmt.Errorf("idempotency: Install: %w", err)
		}
		return nil
	})
}

// install runs when the router has all its handlers and middleware.
func (m *Middleware) install(router *message.Router, names []string) error {
	isCovered := func(handler string) bool {
		return !slices.Contains(relays, handler) && (len(names) == 0 || slices.Contains(names, handler))
	}
	known := slices.Sorted(maps.Keys(router.Handlers()))
	var errs []error
	for _, name := range names {
		if !slices.Contains(known, name) {
			errs = append(errs, fmt.Errorf("%w: the router has no handler %q; it has %q", ErrSetup, name, known))
		}
	}
	for _, handler := range known {
		if !isCovered(handler) {
			continue
		}
		user := handler
		if m.config.subscriberID != nil && len(names) > 0 {
			user = strings.Join(slices.Sorted(slices.Values(names)), ", ")
		}
		_, err := m.register(handler, user)
		errs = append(errs, err)
		if first, _ := coverage.LoadOrStore([2]any{weak.Make(router), handler}, weak.Make(m)); first != weak.Make(m) {
			errs = append(errs, fmt.Errorf("%w: handler %q has two middlewares, and the options of one would be ignored; name the handlers of each in Install", ErrSetup, handler))
		}
	}
	if err := errors.Join(errs...); err != nil {
		return err
	}

	// In the order in which a message passes them.
	logUncovered := sync.OnceFunc(func() { m.logUncovered(router, known) })
	router.AddSubscriberDecorators(func(sub message.Subscriber) (message.Subscriber, error) {
		logUncovered() // the plugins have run, so each Install has noted its handlers
		return purgingSubscriber{notingSubscriber{sub, &m.topics, isCovered}, m}, nil
	})
	router.AddMiddleware(func(next message.HandlerFunc) message.HandlerFunc {
		idempotent := m.Middleware(next)
		return func(msg *message.Message) ([]*message.Message, error) {
			switch handler := message.HandlerNameFromCtx(msg.Context()); {
			case handler == "":
				return nil, m.holdStray()
			case isCovered(handler):
				return idempotent(msg)
			}
			return next(msg)
		}
	})
	if _, isDecorated := m.routers.LoadOrStore(router, true); !isDecorated {
		router.AddPublisherDecorators(m.decoratePublisher)
	}
	return nil
}

// logUncovered names the handlers of a router for which no Install was called, once.
func (m *Middleware) logUncovered(router *message.Router, handlers []string) {
	uncovered := slices.DeleteFunc(handlers, func(handler string) bool {
		_, isCovered := coverage.Load([2]any{weak.Make(router), handler})
		return isCovered || slices.Contains(relays, handler)
	})
	if _, isLogged := coverage.LoadOrStore([2]any{weak.Make(router), uncoveredLogged{}}, true); len(uncovered) > 0 && !isLogged {
		m.logger.Info("idempotency: handlers that Install was not given may process an event twice: "+strings.Join(uncovered, ", "), nil)
	}
}

type uncoveredLogged struct{}

// holdStray holds a message that has lost its context. Nobody knows whether its handler is covered, and the message may be a
// copy, which cannot go back to the broker.
func (m *Middleware) holdStray() error {
	err := fmt.Errorf("%w: outer middleware replaced the message's context; derive the new one from msg.Context(), and copy messages with CopyWithContext", ErrSetup)
	m.outages.enter(correctSetup, err, nil)
	defer m.outages.leave(correctSetup)
	<-time.After(m.maxHold)
	return err
}
