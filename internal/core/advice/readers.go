package advice

import (
	"context"
	"fmt"
	"reflect"
	"slices"
	"sync"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/compat"
	"github.com/watermill-idempotency/idempotency/internal/logs"
)

// reader is one handler's subscription to a topic. Two readers compete if they share a queue or
// consumer group, so that each gets only some of the events.
type reader struct {
	Handler

	sub    message.Subscriber
	topic  string
	source compat.Source

	// ctxErr is the Err method of the subscription's context. Readers are unregistered
	// asynchronously, so a stopped handler may still be listed when its replacement subscribes.
	ctxErr func() error
}

// readers lists the subscriptions whose source is known. It's global because competing handlers
// often each have their own middleware or router.
var readers struct {
	mu  sync.Mutex // guards all
	all []*reader
}

// register lists r until ctx is canceled. It returns a reader that competes with r, or nil if there
// is none. Both happen under one lock, so that two handlers that start together are reported only
// once.
func (r *reader) register(ctx context.Context) (competitor *reader) {
	if !r.source.SplitsEvents() {
		return nil
	}

	readers.mu.Lock()
	defer readers.mu.Unlock()

	readers.all = append(readers.all, r)
	context.AfterFunc(ctx, r.unregister)

	for _, other := range readers.all {
		if r.competesWith(other) {
			return other
		}
	}
	return nil
}

func (r *reader) unregister() {
	readers.mu.Lock()
	defer readers.mu.Unlock()

	readers.all = slices.DeleteFunc(readers.all, func(other *reader) bool { return other == r })
}

// competesWith reports whether other is still running and takes events away from r. Readers with
// the same subscriber ID don't count, since they're either instances of one handler or both
// unprotected. That also hides two such handlers that use different databases.
func (r *reader) competesWith(other *reader) bool {
	return other.source == r.source && other.SubscriberID != r.SubscriberID && other.ctxErr() == nil
}

// logCompetition reports two competing readers. At least one of them is protected, and only that
// one is sure to have a logger.
func logCompetition(newer, older *reader) {
	if newer.isProtected() {
		newer.logCompetitor(older)
	} else {
		older.logCompetitor(newer)
	}
}

func (r *reader) logCompetitor(other *reader) {
	// The router wraps each handler's subscriber separately, so only package parking can pass us
	// the same subscriber twice.
	label := logs.CompetingHandlers
	sharesSubscriber := r.topic == other.topic && reflect.ValueOf(r.sub).Comparable() && r.sub == other.sub
	if sharesSubscriber {
		label = logs.SharedSubscriber
	}

	line := string(label) + "; if both handlers do the same work, keep only one; " +
		"otherwise, give the newer handler its own consumer group or queue (see docs/guides/handlers.md#add-a-handler); " +
		"this is a false alarm if you wrap the subscriber in code that gives each handler a different topic name"
	reason := fmt.Errorf("handlers %q and %q both consume from %s", r.Name, other.Name, r.source.Name)
	r.log(logs.RecordMistake(label, line), reason)
}
