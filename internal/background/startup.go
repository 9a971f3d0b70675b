package background

import (
	"context"
	"sync"
	"time"
)

// resultLifetime is how long a [Startup] keeps a result. It matters if a slow broker draws the
// startup out, and it frees the result, since subscriptions keep their context.
const resultLifetime = 10 * time.Second

// Startup lets the handlers that a router starts together share the queries that are the same for
// all of them. It's safe for concurrent use.
//
// The router starts them in random order, so any of them could have been the one that asked first.
// A handler that's added later gets a new Startup, and sees what has changed in the meantime.
type Startup struct {
	results sync.Map
}

// startupKey finds the *[Startup] in a context. Package install sets it for each subscription, and
// [Once] and [Shared.Get] read it. It can't be an argument, because it has to pass through
// Watermill's Subscriber interface and the store's public methods.
type startupKey struct{}

// WithStartup marks the calls that use the returned context as part of startup, which may be nil.
func WithStartup(ctx context.Context, startup *Startup) context.Context {
	return context.WithValue(ctx, startupKey{}, startup)
}

// StartupOf returns the startup that [WithStartup] put in ctx, or nil if there is none.
func StartupOf(ctx context.Context) *Startup {
	startup, _ := ctx.Value(startupKey{}).(*Startup)
	return startup
}

// Once returns the result that another handler of the [Startup] in ctx got for key, and calls query
// if there is none. The caller must not modify the value. As with a context's keys, the key's type
// should belong to the caller.
//
// Errors aren't shared, so a check that failed for one handler runs again for the next.
func Once[V any](ctx context.Context, key any, query func() (V, error)) (V, error) {
	startup := StartupOf(ctx)
	if startup == nil {
		return query()
	}

	stored, _ := startup.results.Load(key)
	if value, ok := stored.(V); ok {
		return value, nil
	}

	value, err := query()
	if err == nil {
		startup.results.Store(key, value)
		time.AfterFunc(resultLifetime, func() { startup.results.Delete(key) })
	}
	return value, err
}
