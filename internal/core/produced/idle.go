package produced

import (
	"context"
	"errors"
	"iter"
	"sync"
	"sync/atomic"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermill-idempotency/idempotency/internal/limits"
	"github.com/watermill-idempotency/idempotency/internal/wait"
)

var errIdle = errors.New("the handler that returned these messages can't publish them until it has processed an event " +
	"since startup; send the handler any event, even a duplicate")

// Idle tracks which of a router's subscribers haven't received an event yet. A subscriber's
// recovery job only starts with its first event, so until then its leftovers (messages that were
// stored but never sent) can be logged but not published.
type Idle struct {
	// MayPublish is false if none of the router's handlers has a publisher, in which case the store
	// isn't queried at all.
	MayPublish atomic.Bool

	// skipped is the set of subscriber IDs that don't need to be checked again, because either
	// their recovery job has started or their leftovers have already been logged.
	skipped sync.Map
}

// Settle stops the checks for a subscriber. Call it when the subscriber receives its first event.
func (i *Idle) Settle(subscriberID string) {
	i.skipped.Store(subscriberID, true)
}

// WatchIdle periodically looks for idle subscribers that have leftovers, and logs each of them
// once. It blocks until ctx is canceled.
func (t *Tracker) WatchIdle(ctx context.Context, idle *Idle, subscriberIDs iter.Seq[string]) {
	passes := passRunner{logger: t.Logger}
	pass := func(ctx context.Context) error {
		return t.logIdleLeftovers(ctx, idle, subscriberIDs)
	}

	wait.Every(ctx, limits.LeftoversInterval, func() {
		passes.run(ctx, pass)
	})
}

// logIdleLeftovers checks every idle subscriber, and returns the first error from the store.
func (t *Tracker) logIdleLeftovers(ctx context.Context, idle *Idle, subscriberIDs iter.Seq[string]) error {
	const maxClaims = 1 // One claim is enough to show that there are leftovers.

	var firstErr error
	for id := range subscriberIDs {
		_, isSkipped := idle.skipped.Load(id)
		if isSkipped || !idle.MayPublish.Load() {
			continue
		}

		// A sharded store can return claims together with an error.
		claims, err := t.Finder.Unpublished(ctx, id, limits.OrphanedAfter, maxClaims)
		if err != nil && firstErr == nil {
			firstErr = err
		}

		if len(claims) > 0 {
			idle.Settle(id)
			t.Logger.Error(notRecoveredLogLine, errIdle, watermill.LogFields{"subscriber": id})
		}
	}
	return firstErr
}
