package parked

import (
	"context"
	"sync"
	"sync/atomic"

	"github.com/ThreeDotsLabs/watermill"
)

// Host is what the middleware provides to a handler's parking subscriber, so that the user doesn't
// have to configure the same store, logger and subscriber ID twice.
type Host struct {
	Store  Identified
	Logger watermill.LoggerAdapter

	// DefaultID is the subscriber ID that the handler has unless parking.Subscriber overrides it.
	// It's empty if the middleware's options don't give the handler one.
	DefaultID string

	// IsRunning reports whether a handler in this process has the given subscriber ID.
	IsRunning func(subscriberID string) bool

	// NamesInUse is the set of names under which the router's handlers currently park events. Its
	// keys are strings, which package parking adds and removes as subscriptions start and end.
	NamesInUse *sync.Map

	// IsLeftOut reports whether the middleware leaves the handler unprotected. Only
	// [FindSubscribingHost] can find such a host.
	IsLeftOut bool
}

// Identified stands in for the root package's Store, which this package can't import.
type Identified interface {
	Identity() string
}

// Tag identifies a subscriber created by parking.Subscriber. Install uses reflection to find a
// field of this type in each handler's subscriber, and reads the tag's fields by name. The zero
// value means that a subscriber has no tag.
type Tag struct {
	SubscriberID string

	// Serial distinguishes subscribers that have the same ID in different stores.
	Serial uint64
}

// lastSerial is global because a tag is created before its router or middleware is known.
var lastSerial atomic.Uint64

// NewTag returns a tag that's unique within the process.
func NewTag(subscriberID string) Tag {
	return Tag{SubscriberID: subscriberID, Serial: lastSerial.Add(1)}
}

// hostKey is the context key for a [HostFinder]. Package install sets the value around its call to
// Subscribe, and package parking reads it during that call. Watermill's Subscriber interface has no
// other argument that could carry it.
type hostKey struct{}

// HostFinder returns the host for a tag, or nil if it doesn't know the tag's handler.
type HostFinder = func(tag Tag) (*Host, error)

// WithHost returns a context for Subscribe in which [FindHost] uses find, until stop is called. A
// router can have several middlewares, so any finder that's already in ctx serves as a fallback.
//
// Call stop when Subscribe returns, since the context can live on in the subscription's messages.
func WithHost(ctx context.Context, find HostFinder) (_ context.Context, stop func()) {
	var isStopped atomic.Bool

	findUntilStopped := func(tag Tag) (*Host, error) {
		if isStopped.Load() {
			return nil, nil
		}
		return findWithFallback(ctx, find, tag)
	}
	stop = func() {
		isStopped.Store(true)
	}

	return context.WithValue(ctx, hostKey{}, findUntilStopped), stop
}

// FindHost returns the host for the subscriber with the given tag, or nil if no middleware knows
// its handler.
func FindHost(ctx context.Context, tag Tag) (*Host, error) {
	find, ok := ctx.Value(hostKey{}).(HostFinder)
	if !ok {
		return nil, nil
	}
	return find(tag)
}

// FindSubscribingHost is like [FindHost] for a subscriber that has no tag. It returns the host of
// the handler that's subscribing with ctx.
func FindSubscribingHost(ctx context.Context) (*Host, error) {
	return FindHost(ctx, Tag{})
}

// findWithFallback asks find, and then the finder in ctx if the first middleware doesn't protect
// the handler.
func findWithFallback(ctx context.Context, find HostFinder, tag Tag) (*Host, error) {
	host, err := find(tag)
	if err != nil {
		return nil, err
	}

	isProtected := host != nil && !host.IsLeftOut
	if isProtected || !hasFinder(ctx) {
		return host, nil
	}

	fallback, err := FindHost(ctx, tag)
	if err != nil {
		return nil, err
	}

	if host == nil && fallback != nil && fallback.IsLeftOut {
		// A handler only counts as left out if every middleware says so, and the first one couldn't
		// find it.
		return nil, nil
	}
	return fallback, nil
}

func hasFinder(ctx context.Context) bool {
	return ctx.Value(hostKey{}) != nil
}
