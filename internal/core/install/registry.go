package install

import (
	"fmt"
	"runtime"
	"sync"
	"weak"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/fault"
	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// registry is global because handlers that collide by mistake often have a middleware and a store each.
var registry = struct {
	sync.Mutex
	// subscribers has the owner of each subscriber ID, for each roster that uses the ID.
	subscribers map[subscriberKey]map[*roster]string
	// starting has the installations of each router while its plugins run.
	starting map[weak.Pointer[message.Router]][]*installation
}{
	subscribers: make(map[subscriberKey]map[*roster]string),
	starting:    make(map[weak.Pointer[message.Router]][]*installation),
}

// subscriberKey is a subscriber ID in the store with that identity.
type subscriberKey struct{ store, id string }

// roster is a set of handlers that release their subscriber IDs together.
type roster struct {
	// handlers maps names to *registration. Deliveries read it without the registry's lock.
	handlers   sync.Map
	isReleased bool
}

// registration is a handler that has a subscriber ID.
type registration struct {
	subscriberKey
	// owner identifies who may use the subscriber ID, so that a second user is refused. It is the handler's name, or a list of names if
	// the handlers of a router share one ID on purpose. Without a router it is empty, and the ID is not reserved.
	owner string
}

// newRoster returns a roster that is released at the latest when its holder is garbage collected.
func newRoster[T any](holder *T) *roster {
	r := &roster{}
	runtime.AddCleanup(holder, (*roster).release, r)
	return r
}

// register gives a handler its subscriber ID. It refuses a second owner, because the two would silently skip each other's events.
func (r *roster) register(m *Installer, handler, owner string, tag parked.Tag) (*registration, error) {
	id, err := m.SubscriberIDOf(handler)
	if tag != (parked.Tag{}) {
		id, err = tag.SubscriberID, m.CheckParkingID(handler, tag.SubscriberID)
	}
	if err != nil {
		return nil, err
	}
	entry := &registration{subscriberKey: subscriberKey{m.Store.Identity(), id}, owner: owner}
	registry.Lock()
	defer registry.Unlock()
	for _, first := range registry.subscribers[entry.subscriberKey] {
		if owner != "" && first != owner {
			return nil, fmt.Errorf("%w: handlers %q and %q share subscriber ID %q and would skip each other's events; "+
				"give each its own with WithSubscriberPrefix, and keep an ID that has claims with WithSubscriberIDs; "+
				"if they share their claims on purpose, name both in one Install", fault.ErrSetup, first, owner, id)
		}
	}
	// A handler that has stopped can be added again with another ID.
	if old := r.find(handler); old != nil {
		r.free(old)
	}
	r.handlers.Store(handler, entry)
	r.reserve(entry)
	return entry, nil
}

// idOf registers a handler that Install has not seen.
func (r *roster) idOf(m *Installer, handler string) (id string, err error) {
	entry := r.find(handler)
	if entry == nil {
		if entry, err = r.register(m, handler, handler, parked.Tag{}); err != nil {
			return "", err
		}
	}
	return entry.id, nil
}

func (r *roster) ids(yield func(string) bool) {
	r.all(func(entry *registration) bool { return yield(entry.id) })
}

// find returns nil if the handler is not registered.
func (r *roster) find(handler string) *registration {
	value, _ := r.handlers.Load(handler)
	entry, _ := value.(*registration)
	return entry
}

func (r *roster) all(yield func(*registration) bool) {
	r.handlers.Range(func(_, entry any) bool {
		return yield(entry.(*registration)) //nolint:forcetypeassert // Nothing else is stored.
	})
}

// reserve records that the entry's owner uses its subscriber ID. The caller must hold the registry's lock.
func (r *roster) reserve(entry *registration) {
	if entry.owner == "" || r.isReleased {
		return
	}
	if registry.subscribers[entry.subscriberKey] == nil {
		registry.subscribers[entry.subscriberKey] = make(map[*roster]string)
	}
	registry.subscribers[entry.subscriberKey][r] = entry.owner
}

// release frees the subscriber IDs for other handlers. The roster still knows them, because its last messages may be under way.
func (r *roster) release() {
	registry.Lock()
	defer registry.Unlock()
	r.isReleased = true
	for entry := range r.all {
		r.free(entry)
	}
}

// free undoes [roster.reserve], and needs the registry's lock.
func (r *roster) free(entry *registration) {
	delete(registry.subscribers[entry.subscriberKey], r)
	if len(registry.subscribers[entry.subscriberKey]) == 0 {
		delete(registry.subscribers, entry.subscriberKey)
	}
}

// resume undoes [roster.release], because a router can start a handler after all others have stopped.
func (r *roster) resume() {
	registry.Lock()
	defer registry.Unlock()
	r.isReleased = false
	for entry := range r.all {
		r.reserve(entry)
	}
}

// IsRunning reports whether a handler of this process has the subscriber ID.
func (m *Installer) IsRunning(subscriberID string) bool {
	k := subscriberKey{m.Store.Identity(), subscriberID}
	registry.Lock()
	defer registry.Unlock()
	return len(registry.subscribers[k]) > 0
}

// installationOn returns the installation of m on a starting router, and those of all middlewares there.
func (m *Installer) installationOn(router *message.Router) (own *installation, all []*installation) {
	registry.Lock()
	defer registry.Unlock()
	key := weak.Make(router)
	for _, in := range registry.starting[key] {
		if in.m == m {
			return in, registry.starting[key]
		}
	}
	own = newInstallation(m, router)
	registry.starting[key] = append(registry.starting[key], own)
	// If another plugin fails, the router never starts a handler.
	runtime.AddCleanup(router, func(key weak.Pointer[message.Router]) { endStart(key) }, key)
	return own, registry.starting[key]
}

// endStart forgets a starting router. Only the first call returns its installations.
func endStart(router weak.Pointer[message.Router]) []*installation {
	registry.Lock()
	defer registry.Unlock()
	all := registry.starting[router]
	delete(registry.starting, router)
	return all
}

// topics counts the subscriptions to each topic, on all routers of an [Installer].
type topics struct {
	mu      sync.Mutex
	readers map[string]int
}

func (t *topics) count(topic string, change int) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.readers[topic] += change; t.readers[topic] == 0 {
		delete(t.readers, topic)
	}
}

// IsRead reports whether a handler of the middleware reads the topic.
func (m *Installer) IsRead(topic string) bool {
	t := &m.topics
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.readers[topic] > 0
}
