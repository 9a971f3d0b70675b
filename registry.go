package idempotency

import (
	"fmt"
	"sync"
)

// Both are global because handlers that collide by mistake often have a [Middleware] and a store each.
var (
	coverage    sync.Map // which Middleware covers a handler, by router and handler
	subscribers sync.Map // which handler uses a subscriber ID, by the identity of the store and the ID
)

var retryCallers sync.Map // whether two callers are those that middleware.Retry has while it waits

// subscriberID returns the subscriber ID of a handler, and an [ErrSetup] if another handler uses the same.
func (m *Middleware) subscriberID(handler string) (string, error) {
	if id, ok := m.subscriberIDs.Load(handler); ok {
		return id.(string), nil //nolint:forcetypeassert // register stores nothing else
	}
	return m.register(handler, handler)
}

// register notes that user, a handler or several that are one subscriber, uses the handler's subscriber ID. Two users would
// silently skip each other's events.
func (m *Middleware) register(handler, user string) (string, error) {
	id := handler
	switch {
	case m.config.subscriberID != nil:
		id = *m.config.subscriberID
	case handler == "":
		return "", fmt.Errorf("%w: no router names this handler; use WithSubscriberID", ErrSetup)
	case m.subscriberPrefix != nil:
		id = *m.subscriberPrefix + handler
	}
	if err := checkID(id, MaxSubscriberIDLength); err != nil {
		return "", fmt.Errorf("%w: subscriber ID %q: %w; use WithSubscriberID", ErrSetup, id, err)
	}
	if user != "" {
		first, isUsed := subscribers.LoadOrStore([2]string{m.store.Identity(), id}, user)
		if isUsed && first != user {
			return "", fmt.Errorf("%w: handlers %q and %q share subscriber ID %q and would skip each other's events; give each its own with WithSubscriberID, or name both in one Install if they are one subscriber",
				ErrSetup, first, user, id)
		}
	}
	m.subscriberIDs.Store(handler, id)
	return id, nil
}
