package idempotency

import (
	"context"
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
// instance dies before it has published them, another one does, even if the broker does not redeliver the event. It looks once a
// minute, from the handler's first event on. Such messages do not pass the router's middleware and publisher decorators.
//
// When the router has closed, other handlers may use its subscriber IDs.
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
	own, all := m.installationOn(router)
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
		owner := handler
		if m.subscriberID != nil && len(names) > 0 {
			owner = strings.Join(slices.Sorted(slices.Values(names)), ", ")
		}
		_, err := own.roster.register(m, handler, owner)
		errs = append(errs, err)
		if slices.ContainsFunc(all, func(other *installation) bool { return other != own && other.covers(handler) }) {
			errs = append(errs, fmt.Errorf("%w: handler %q has two middlewares, and the options of one would be ignored; name the handlers of each in Install", ErrSetup, handler))
		}
	}
	if err := errors.Join(errs...); err != nil {
		for _, in := range endStart(weak.Make(router)) {
			in.roster.release()
		}
		return err
	}

	own.selections = append(own.selections, isCovered)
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
	return nil
}

// installation is one [Middleware] on one router, however often Install was called.
type installation struct {
	m      *Middleware
	roster *roster
	// selections has a function for each call of Install, which reports whether that call covers a handler.
	selections []func(handler string) bool
	idle       idleSubscribers

	mu            sync.Mutex
	subscriptions int
	stopJobs      context.CancelFunc
}

func newInstallation(m *Middleware, router *message.Router) *installation {
	in := &installation{m: m, roster: newRoster(router)}
	in.decorate(router)
	return in
}

func (in *installation) covers(handler string) bool {
	return slices.ContainsFunc(in.selections, func(isCovered func(string) bool) bool { return isCovered(handler) })
}

// subscribe counts a subscription until end is called. The first one starts the router's background jobs. The last one ends them and
// releases the subscriber IDs.
func (in *installation) subscribe(topic string) (end func()) {
	in.mu.Lock()
	defer in.mu.Unlock()
	in.m.topics.count(topic, 1)
	if in.subscriptions++; in.subscriptions == 1 {
		in.roster.resume()
		in.stopJobs = in.m.background.startForRouter(in)
	}
	return sync.OnceFunc(func() {
		in.mu.Lock()
		defer in.mu.Unlock()
		in.m.topics.count(topic, -1)
		if in.subscriptions--; in.subscriptions == 0 {
			in.stopJobs()
			in.roster.release()
		}
	})
}

// logUncovered names the handlers for which no Install was called, once for a router.
func (m *Middleware) logUncovered(router *message.Router, handlers []string) {
	all := endStart(weak.Make(router))
	if len(all) == 0 {
		return
	}
	uncovered := slices.DeleteFunc(handlers, func(handler string) bool {
		return slices.Contains(relays, handler) || slices.ContainsFunc(all, func(in *installation) bool { return in.covers(handler) })
	})
	if len(uncovered) > 0 {
		m.logger.Info("idempotency: handlers that Install was not given may process an event twice: "+strings.Join(uncovered, ", "), nil)
	}
}

// holdStray holds a message that has lost its context. Nobody knows whether its handler is covered, and the message may be a
// copy, which cannot go back to the broker.
func (m *Middleware) holdStray() error {
	err := fmt.Errorf("%w: outer middleware replaced the message's context; derive the new one from msg.Context(), and copy messages with CopyWithContext", ErrSetup)
	m.outages.enter(correctSetup, err, nil)
	defer m.outages.leave(correctSetup)
	<-time.After(m.maxHold)
	return err
}
