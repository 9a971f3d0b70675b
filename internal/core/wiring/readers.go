package wiring

import (
	"fmt"
	"slices"
	"sync"

	"github.com/watermill-idempotency/idempotency/internal/core/compat"
	"github.com/watermill-idempotency/idempotency/internal/logs"
)

// reader is one handler's subscription to a topic.
type reader struct {
	Handler

	topic    string
	settings compat.Settings

	// storeIdentity is empty if the store is unknown.
	storeIdentity string

	// isWrapped is set if the subscriber is behind a wrapper of the user's own, which may change the
	// topic or filter the messages.
	isWrapped bool

	// pools are the connection pools that the subscriber shares with the handler's store.
	pools []compat.Pool

	// ctxErr is the Err method of the subscription's context. Canceling it unregisters the reader
	// asynchronously, so a stopped handler may still be listed when its replacement subscribes.
	ctxErr func() error
}

// readers lists the subscriptions that could get in each other's way. It's global because such
// handlers often each have their own middleware or router.
var readers struct {
	mu  sync.Mutex // guards all
	all []*reader
}

// register lists r, unless it conflicts with the running readers. Both happen under one lock, so
// that of two handlers that start together, exactly one is refused.
func (r *reader) register() error {
	if r.settings.Source == (compat.Source{}) && len(r.pools) == 0 {
		return nil
	}

	readers.mu.Lock()
	defer readers.mu.Unlock()

	readers.all = slices.DeleteFunc(readers.all, func(other *reader) bool { return other.ctxErr() != nil })
	for _, other := range readers.all {
		if err := r.checkAgainst(other); err != nil {
			return err
		}
	}
	if err := r.checkPools(readers.all); err != nil {
		return err
	}

	if i := slices.IndexFunc(readers.all, r.competesWith); i >= 0 {
		r.logCompetitor(readers.all[i])
	}
	readers.all = append(readers.all, r)
	return nil
}

func (r *reader) unregister() {
	readers.mu.Lock()
	defer readers.mu.Unlock()

	readers.all = slices.DeleteFunc(readers.all, func(other *reader) bool { return other == r })
}

// checkAgainst returns an error if r and other are certain to take events away from each other.
func (r *reader) checkAgainst(other *reader) error {
	if !r.isProtected() || !other.isProtected() || r.isWrapped || other.isWrapped {
		return nil
	}

	source := r.settings.Source
	switch {
	case r.competesWith(other):
		return refusal("handlers %q and %q have different subscriber IDs (%q and %q) but both read %s, "+
			"so each would get only some of the events; if they do the same work, keep only one; "+
			"otherwise, give the newer handler a subscriber with its own %s "+
			"(see docs/guides/handlers.md#add-a-handler)",
			other.Name, r.Name, other.SubscriberID, r.SubscriberID, source.Name, source.Setting)

	case r.skipsEventsOf(other):
		return refusal("two handlers named %q have subscriber ID %q but read %s and %s, "+
			"so each would skip the events that the other has processed; "+
			"rename the newer handler, or give its middleware another WithSubscriberPrefix; "+
			"if they're instances of one handler, give their subscribers the same %s; "+
			"to drain an old queue or group, keep the ID with WithSubscriberID, and pass two handler names to one Install call",
			r.Name, r.SubscriberID, other.settings.Source.Name, source.Name, source.Setting)

	default:
		return nil
	}
}

// competesWith reports whether the broker splits the events between r and other. Readers with the
// same subscriber ID don't count, since they're instances of one handler, share their claims on
// purpose, or are both unprotected.
func (r *reader) competesWith(other *reader) bool {
	return r.SubscriberID != other.SubscriberID && r.settings.Source.IsSame(other.settings.Source)
}

// skipsEventsOf reports whether r and other each get a copy of every event, and accidentally share
// their claims. Handlers with different names can only have one subscriber ID if the user has asked
// for that, and a handler with a queue of its own only gets here if the user has chosen it.
func (r *reader) skipsEventsOf(other *reader) bool {
	sharesClaims := r.storeIdentity != "" && r.storeIdentity == other.storeIdentity &&
		r.SubscriberID == other.SubscriberID
	isDeliberate := r.Name != other.Name || r.settings.OwnQueue != "" || other.settings.OwnQueue != ""

	return sharesClaims && !isDeliberate && r.settings.Source.IsCopyOf(other.settings.Source)
}

// checkPools returns an error if the subscribers of r and the others could hold all of a pool's
// connections while each waits for another one, for its claim. An unprotected handler doesn't count,
// because it returns its connection without waiting for us.
func (r *reader) checkPools(others []*reader) error {
	for _, pool := range r.pools {
		subscriptions := 1
		for _, other := range others {
			if slices.Contains(other.pools, pool) {
				subscriptions++
			}
		}

		if subscriptions >= pool.Size {
			return refusal("with handler %q, watermill-sql's subscribers can take every connection in the store's pool "+
				"and leave none for their handlers' transactions, so the service would hang; "+
				"raise %s (currently %d) to at least two connections for each protected handler plus two spare "+
				"(see docs/guides/stores.md#connection-pool-size)", r.Name, pool.Setting, pool.Size)
		}
	}
	return nil
}

// logCompetitor reports competing readers that may be correct, as when one of them is unprotected or
// wrapped.
func (r *reader) logCompetitor(other *reader) {
	const line = string(logs.CompetingHandlers) + "; if both handlers do the same work, keep only one; " +
		"otherwise, give the newer handler its own consumer group or queue (see docs/guides/handlers.md#add-a-handler); " +
		"this is a false alarm if you wrap the subscriber in code that gives each handler a different topic name"
	reason := fmt.Errorf("handlers %q and %q both read %s", other.Name, r.Name, r.settings.Source.Name)

	// Only a protected handler is sure to have a logger.
	protected := r
	if !r.isProtected() {
		protected = other
	}
	protected.log(logs.RecordMistake(logs.CompetingHandlers, line), reason)
}
