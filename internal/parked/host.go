package parked

import (
	"context"
	"sync"
	"sync/atomic"

	"github.com/ThreeDotsLabs/watermill"
)

// Tag is the field by which Install recognises a subscriber of parking.Subscriber. The zero value stands for any other subscriber.
type Tag struct {
	SubscriberID string
	// Serial distinguishes subscribers that have the same ID in different stores.
	Serial uint64
}

var lastSerial atomic.Uint64

// NewTag returns a tag that equals no other.
func NewTag(subscriberID string) Tag { return Tag{subscriberID, lastSerial.Add(1)} }

// Host is what the middleware lends to the subscriber of a handler.
type Host struct {
	Store  Identified
	Logger watermill.LoggerAdapter
	// DefaultID is the ID that the handler would have without parking.Subscriber, or "".
	DefaultID string
	// IsRunning reports whether a handler of this process has the subscriber ID.
	IsRunning func(subscriberID string) bool
	// Subscribed holds the names that are in use on the router.
	Subscribed *sync.Map
	// IsLeftOut reports whether the middleware does not cover the handler. Only the zero tag finds such a host.
	IsLeftOut bool
}

// Identified stands for the root package's Store, which this package cannot import.
type Identified interface{ Identity() string }

type hostKey struct{}

// hostFinder returns nil if it has no host for the tag.
type hostFinder = func(tag Tag) (*Host, error)

// WithHost returns a context for Subscribe, in which [FindHost] asks find until stop is called. A router may have several middlewares,
// so those in ctx are asked next.
func WithHost(ctx context.Context, find hostFinder) (_ context.Context, stop func()) {
	var isStopped atomic.Bool
	return context.WithValue(ctx, hostKey{}, func(tag Tag) (*Host, error) {
		if isStopped.Load() {
			return nil, nil
		}
		host, err := find(tag)
		if err != nil || host != nil && !host.IsLeftOut || ctx.Value(hostKey{}) == nil {
			return host, err
		}
		// A handler is left out only if each middleware says so.
		next, err := FindHost(ctx, tag)
		if host == nil && next != nil && next.IsLeftOut {
			return nil, err
		}
		return next, err
	}), func() { isStopped.Store(true) }
}

// FindHost returns nil if no middleware knows the handler of the subscriber with the tag. The zero tag stands for the handler that
// is subscribing.
func FindHost(ctx context.Context, tag Tag) (*Host, error) {
	if find, ok := ctx.Value(hostKey{}).(hostFinder); ok {
		return find(tag)
	}
	return nil, nil
}
