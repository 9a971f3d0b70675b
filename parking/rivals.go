package parking

import (
	"context"
	"slices"
	"sync"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/logs"
)

// reader is the subscription of a handler to a topic. A handler that Install leaves out has no name and no logger.
type reader struct {
	inner       message.Subscriber
	topic, name string
	logger      watermill.LoggerAdapter
	// ended is the Err of the subscription's context, because a stopped handler may be replaced before it has left the list.
	ended func() error
}

// readers belongs to the process, because several routers and several calls of Wrap can share one subscriber.
var readers struct {
	sync.Mutex
	all []*reader
}

// logRival logs a mistake if another handler already reads the topic through the same subscriber, and so takes a part of its events.
// The reader counts until ctx ends.
func logRival(ctx context.Context, r reader) {
	if splitsEvents(r.inner) {
		r.join(ctx)
	}
}

// join does not log readers with equal names, because they are instances of one handler, or are both left out.
func (r reader) join(ctx context.Context) {
	r.ended = ctx.Err
	readers.Lock()
	defer readers.Unlock()
	for _, other := range readers.all {
		if other.inner != r.inner || other.topic != r.topic || other.name == r.name || other.ended() != nil {
			continue
		}
		covered := r
		if r.logger == nil {
			covered = *other
		}
		covered.logger.Error(logs.Mistake(logs.SharedSubscriber, "parking: two handlers read one topic through one subscriber, so each gets only a part of the events; "+
			"give the newer handler a subscriber with its own consumer group or queue"), nil, watermill.LogFields{"subscriber": covered.name, "topic": r.topic})
		break
	}
	readers.all = append(readers.all, &r)
	context.AfterFunc(ctx, func() {
		readers.Lock()
		defer readers.Unlock()
		readers.all = slices.DeleteFunc(readers.all, func(other *reader) bool { return other == &r })
	})
}
