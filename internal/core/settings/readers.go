package settings

import (
	"context"
	"fmt"
	"reflect"
	"slices"
	"sync"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/compat"
	"github.com/watermill-idempotency/idempotency/internal/core/logs"
)

// reader is the subscription of a handler to a topic.
type reader struct {
	Handler
	sub    message.Subscriber
	topic  string
	source compat.Source
	// ended is the Err of the subscription's context, because a stopped handler may be replaced before it has left the list.
	ended func() error
}

// readers belongs to the process, because handlers that compete often have a middleware or a router each.
var readers struct {
	sync.Mutex
	all []*reader
}

// join lists the reader until ctx ends. It returns a reader that takes a part of its events, or nil.
func (r *reader) join(ctx context.Context) (competitor *reader) {
	if r.source == (compat.Source{}) {
		return nil
	}
	readers.Lock()
	defer readers.Unlock()
	readers.all = append(readers.all, r)
	context.AfterFunc(ctx, r.leave)
	for _, other := range readers.all {
		// Readers with equal IDs are instances of one handler, or are both unprotected.
		if other.source == r.source && other.SubscriberID != r.SubscriberID && other.ended() == nil {
			return other
		}
	}
	return nil
}

func (r *reader) leave() {
	readers.Lock()
	defer readers.Unlock()
	readers.all = slices.DeleteFunc(readers.all, func(other *reader) bool { return other == r })
}

func logCompetition(r, other *reader) {
	if !r.isProtected() {
		r, other = other, r
	}
	label := logs.CompetingHandlers
	// The router wraps the subscriber of each handler, so only parking can pass the same one twice. That case has a released label.
	if r.topic == other.topic && reflect.ValueOf(r.sub).Comparable() && r.sub == other.sub {
		label = logs.SharedSubscriber
	}
	r.log(logs.Mistake(label, string(label)+"; if they do the same work, keep only one; "+
		"otherwise, give the newer one its own consumer group or queue, as docs/guides/handlers.md#add-a-handler shows"),
		fmt.Errorf("handlers %q and %q both read %s", r.Name, other.Name, r.source.Name))
}
