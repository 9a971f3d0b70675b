package install

import (
	"context"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/compat"
	"github.com/watermill-idempotency/idempotency/internal/core/fault"
	"github.com/watermill-idempotency/idempotency/internal/core/limits"
	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// This file holds the code that depends on how Watermill's router works internally. See "Reliance
// on call stacks and private fields" in CONTRIBUTING.md for the tests that cover it.

// decorate makes the router wrap each handler's publisher in a [publisher], and its subscriber in a
// [subscription].
//
// A subscription needs its handler's publisher, but Watermill doesn't tell a decorator which
// handler it's being called for. All we have is the order of the calls: the router decorates one
// handler at a time, publisher first. If that order changes, the router fails to start instead of
// sending stored messages to the wrong broker.
func (in *installation) decorate(router *message.Router) {
	d := &decorator{
		installation:    in,
		router:          router,
		initialHandlers: slices.Sorted(maps.Keys(router.Handlers())),
	}
	router.AddPublisherDecorators(d.wrapPublisher)
	router.AddSubscriberDecorators(d.wrapSubscriber)
}

// decorator pairs each subscriber with the publisher that was decorated just before it. The router
// calls its methods after all plugins have run, while holding the lock on its handlers.
type decorator struct {
	installation *installation
	router       *message.Router

	// initialHandlers are the handlers that were added before router.Run. They're read up front
	// because calling Router.Handlers from a decorator would deadlock if Watermill ever made it
	// take that lock.
	initialHandlers []string

	// expectsSubscriber is true between the two calls for a handler.
	expectsSubscriber bool

	// pendingPublisher is that handler's publisher, which may be nil.
	pendingPublisher *publisher
}

func (d *decorator) wrapPublisher(pub message.Publisher) (message.Publisher, error) {
	d.expectsSubscriber = true

	// The router compares the result with nil to find out whether the handler has a publisher.
	if pub == nil {
		return nil, nil
	}

	if !compat.IsDisabled(pub) {
		d.installation.idle.MayPublish.Store(true)
	}
	d.pendingPublisher = &publisher{Publisher: pub, installer: d.installation.installer}
	return d.pendingPublisher, nil
}

func (d *decorator) wrapSubscriber(sub message.Subscriber) (message.Subscriber, error) {
	if !d.expectsSubscriber {
		return nil, fmt.Errorf("idempotency: %w: this Watermill starts handlers in an unknown way, "+
			"so messages could reach the wrong publisher; use a version from docs/versions.md", fault.ErrSetup)
	}

	d.installation.innermost.waitAndExtendList()
	d.installation.completeStartup(d.router, d.initialHandlers)
	d.installation.updateNoCoverageNotice(d.router, d.initialHandlers)

	s := &subscription{
		Subscriber:   sub,
		installation: d.installation,
		router:       d.router,
		publisher:    d.pendingPublisher,
	}
	d.pendingPublisher = nil
	d.expectsSubscriber = false
	return s, nil
}

// innermost keeps our middleware inside all of a router's other middleware. Anything further in
// would run inside the transaction, where swallowing an error, as PoisonQueue does, commits the
// failed attempt.
//
// A router can only append middleware, and the user may append more after router.Run. So we append
// another copy of ours for each handler that starts late, and every copy but the last does nothing.
//
// Router.AddMiddleware doesn't lock the middleware list, and each handler reads the list in its own
// goroutine as it starts. We therefore wait until one handler has read the list before appending
// for the next. If Watermill changes when the list is read, other middleware could end up inside
// the transaction.
//
// The fields need no mutex, because the router starts one handler at a time under its own lock.
// Only activeCopy and listRead change in the handlers' goroutines.
type innermost struct {
	router     *message.Router
	middleware message.HandlerMiddleware

	// copies counts the copies appended so far, which are numbered from 1.
	copies int64

	// activeCopy is the number of the newest copy that has wrapped a handler.
	activeCopy atomic.Int64

	// listRead receives a value each time a handler has read the middleware list.
	listRead chan struct{}

	// previousStopped is closed when the handler that subscribed last is stopped. It's nil if there
	// is no handler to wait for.
	previousStopped <-chan struct{}
}

func newInnermost(router *message.Router, middleware message.HandlerMiddleware) *innermost {
	return &innermost{
		router:     router,
		middleware: middleware,
		listRead:   make(chan struct{}, 1),
	}
}

// addCopy appends a copy of the middleware to the router.
func (m *innermost) addCopy() {
	m.copies++
	number := m.copies

	m.router.AddMiddleware(func(next message.HandlerFunc) message.HandlerFunc {
		return m.applyCopy(number, next)
	})
}

// applyCopy wraps a handler in the middleware, unless a newer copy has already done so. The router
// wraps a handler from the inside out, so the newest copy gets here first.
func (m *innermost) applyCopy(number int64, next message.HandlerFunc) message.HandlerFunc {
	if number < m.activeCopy.Load() {
		return next
	}
	m.activeCopy.Store(number)

	select {
	case m.listRead <- struct{}{}:
	default:
	}
	return m.middleware(next)
}

// waitAndExtendList waits until the middleware list is safe to change, and prepares it for the
// handler that the router is about to start.
func (m *innermost) waitAndExtendList() {
	m.waitForPreviousHandler()

	// Handlers that start with the router keep the copy that Install's plugin added, because some
	// programs deliberately use a later plugin to run middleware inside the transaction.
	if m.router.IsRunning() {
		m.addCopy()
	}
}

// expectListRead records that a handler has subscribed with ctx and is about to read the middleware
// list.
func (m *innermost) expectListRead(ctx context.Context) {
	m.previousStopped = ctx.Done()
}

// waitForPreviousHandler waits until the handler that subscribed last has read the middleware list.
// There's no timeout as long as that handler may still run, because a newer copy would disable all
// of the handler's copies and leave it unprotected.
func (m *innermost) waitForPreviousHandler() {
	if m.previousStopped == nil {
		return
	}

	select {
	case <-m.listRead:
	case <-m.previousStopped:
		select {
		case <-m.listRead:
		case <-time.After(limits.HandlerStart):
		}
	}
	m.previousStopped = nil
}

// findHandler returns the name of the handler that s belongs to. Watermill only reveals the name in
// a message's context, so before the first message we have to look for s in the router's private
// fields. If that fails, the handler misses its startup checks and can't be paused, and
// parking.Wrap refuses to subscribe.
//
// It must only be called during Subscribe. See [compat.SubscriberFields].
func (s *subscription) findHandler() (name string, ok bool) {
	// There is at most one match, since each handler gets its own subscription.
	for handler := range compat.SubscriberFields(s.router, reflect.ValueOf(s).Equal) {
		return handler, true
	}
	return "", false
}

// parkingTags finds the handlers whose subscribers come from parking.Subscriber, and returns their
// tags by handler name. The router has no accessor for a handler's subscriber, so this also reads
// private fields. If that fails, such a subscriber isn't matched to its handler and setup fails.
//
// It must only be called from a plugin, a decorator or Subscribe. See [compat.SubscriberFields].
func parkingTags(router *message.Router) map[string]parked.Tag {
	isTag := func(field reflect.Value) bool {
		return field.Type() == reflect.TypeFor[parked.Tag]()
	}

	tags := make(map[string]parked.Tag)
	for handler, field := range compat.SubscriberFields(router, isTag) {
		// Value.Interface panics on a private field, so the tag is copied piece by piece.
		tags[handler] = parked.Tag{
			SubscriberID: field.FieldByName("SubscriberID").String(),
			Serial:       field.FieldByName("Serial").Uint(),
		}
	}
	return tags
}
