// Package pause keeps events from a handler while a person has paused it.
package pause

import (
	"context"
	"crypto/rand"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/core/fault"
	"github.com/watermill-idempotency/idempotency/internal/core/limits"
)

// A pause is stored in claims, so that it needs no table and no privilege. Their subscriber IDs are that of the handler with one of
// these prefixes, so no retention deletes them. Package metrics repeats the prefixes.
const (
	// Prefix is that of the pause itself.
	Prefix = "(paused) "
	// RunningPrefix is that of the marks with which instances say that events of a paused handler still run.
	RunningPrefix = "(pausing) "
)

// shardKey ends the event IDs, because sharded tables need one. All vindexes accept this one.
const shardKey = "@0"

// Key returns the claim that pauses a subscriber ID.
func Key(subscriberID string) event.Key {
	return event.Key{SubscriberID: Prefix + subscriberID, EventID: "pause" + shardKey}
}

// newMark returns a claim that says that an event of the handler runs. Each one has another event ID.
func newMark(subscriberID string) event.Key {
	return event.Key{SubscriberID: RunningPrefix + subscriberID, EventID: rand.Text() + shardKey}
}

// Owns reports whether the claims of a subscriber ID store a pause, and not events.
func Owns(subscriberID string) bool {
	return strings.HasPrefix(subscriberID, Prefix) || strings.HasPrefix(subscriberID, RunningPrefix)
}

// Store has the claims of pauses.
type Store interface {
	Has(ctx context.Context, key event.Key) (bool, error)
	Save(ctx context.Context, key event.Key) error
	Delete(ctx context.Context, key event.Key) error
}

func isPaused(ctx context.Context, store Store, subscriberID string) (is bool, err error) {
	err = use(ctx, func(ctx context.Context) (err error) {
		is, err = store.Has(ctx, Key(subscriberID))
		return err
	})
	return is, err
}

// use bounds a call of the store. It turns a panic into an error, because nobody else would recover from it in the background.
func use(ctx context.Context, call func(ctx context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, limits.CleanupTimeout)
	defer cancel()
	return fault.Guard(func() error { return call(ctx) })
}
