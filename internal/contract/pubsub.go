package contract

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/fault"
)

// ProtectedKey finds a [Protected] in the context passed to Subscribe. Package install sets it, and
// the subscribers from both NewPubSub functions read it through a [Binding].
type ProtectedKey struct{}

// IsProtected reports whether ctx was passed to Subscribe for a handler that Install protects, whose
// wiring the middleware has checked.
func IsProtected(ctx context.Context) bool {
	return ctx.Value(ProtectedKey{}) != nil
}

// Protected describes the protected handler that's subscribing.
type Protected struct {
	SubscriberID string
	Router       *message.Router
	Logger       watermill.LoggerAdapter

	// Admit returns an error if reading through the feed could repeat or miss events. Call it before
	// creating the feed. Once it has returned nil for a feed's name, it returns nil at once.
	Admit func(feed Feed) error

	// Limit returns the handler's concurrency limit. configured is sub's Config.Concurrency. Later
	// calls return the same limit.
	Limit func(sub message.Subscriber, configured int) *Limit
}

// Feed describes how a broker gives each subscriber ID its own copy of one topic's events.
type Feed struct {
	// Kind is "consumer group" or "queue". It's stored in the database.
	Kind string

	// NameFor returns the name of a subscriber ID's consumer group or queue.
	NameFor func(subscriberID string) string

	// Exists reports whether the named consumer group or queue reads the topic. It must not create
	// anything, and may be asked about a name that the broker wouldn't accept.
	Exists func(name string) (bool, error)

	// HasEventsBefore reports whether a new feed would deliver events that were published before t.
	// It's nil if a new feed starts out empty.
	HasEventsBefore func(t time.Time) (bool, error)

	// HowToKeep tells the user how a handler can go on where its old consumer group or queue is.
	HowToKeep string

	// StartAfresh is Config.StartAfresh.
	StartAfresh []string
}

// Limit is a concurrency limit that handlers share, even if they use different brokers.
type Limit struct {
	// Slots is a semaphore with an element for each slot in use. Its capacity is the limit.
	Slots chan struct{}

	// Taken counts the slots that amqpmessage has taken, so that kafkamessage can tell a busy limit
	// from one whose events are all stuck.
	Taken atomic.Int64

	// Owner stands for the limit in a call to a [CapacityFunc]. Its methods must not be called.
	Owner message.Subscriber

	// Shared lets a broker's subscribers keep their own state with the limit.
	Shared sync.Map
}

// Binding ties the subscriber from a NewPubSub function to the first router that uses it. The zero
// value is ready to use.
type Binding struct {
	router atomic.Pointer[message.Router]
}

// Handler returns the handler that ctx was passed to Subscribe for. If the subscriber can't serve
// it, the error wraps ErrSetup and may recommend the constructor named by alternative.
func (b *Binding) Handler(ctx context.Context, alternative string) (Protected, error) {
	// A message's context may inherit the description of the handler that's processing it.
	if handler := message.HandlerNameFromCtx(ctx); handler != "" {
		return Protected{}, fmt.Errorf("%w: handler %q opened a subscription of its own, "+
			"but NewPubSub's subscriber serves only the router's protected handlers; "+
			"for request-reply, use one of Watermill's own subscribers", fault.ErrSetup, handler)
	}

	h, ok := ctx.Value(ProtectedKey{}).(Protected)
	if !ok {
		return Protected{}, fmt.Errorf("%w: NewPubSub's subscriber serves only protected handlers, "+
			"because it needs their subscriber IDs; protect the handler with the middleware's Install, "+
			"or else use a subscriber from %s or from Watermill", fault.ErrSetup, alternative)
	}

	b.router.CompareAndSwap(nil, h.Router)
	if b.router.Load() != h.Router {
		return Protected{}, fmt.Errorf("%w: two routers share a subscriber, so closing one would stop the other; "+
			"call NewPubSub once for each router", fault.ErrSetup)
	}
	return h, nil
}
