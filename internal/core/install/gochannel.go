package install

import (
	"context"
	"slices"
	"sync"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/compat"
	"github.com/watermill-idempotency/idempotency/internal/core/produced"
	"github.com/watermill-idempotency/idempotency/internal/wait"
)

// goChannelGuard wraps the publisher of a protected handler that returns messages to a GoChannel.
//
// A GoChannel drops a message that has no subscriber and still reports success, after which we'd
// delete the stored copy. Its subscribers are usually handlers on the same router, so its success
// only counts between the router's startup and the beginning of its shutdown.
//
// A publisher that sends only some messages to a GoChannel counts as a GoChannel, so a real
// broker's consumers can also get a second copy of a message that's returned during a shutdown.
type goChannelGuard struct {
	message.Publisher

	installation *installation

	// running is closed once all of the router's handlers have subscribed.
	running <-chan struct{}

	// closing is closed when this handler's shutdown begins.
	closing <-chan struct{}
}

// guardGoChannel adds a [goChannelGuard] if the handler needs one. The publisher's decorator can't
// do that, because it doesn't know which handler it's called for.
func (s *subscription) guardGoChannel(closing <-chan struct{}) {
	if s.publisher == nil || !compat.ReachesGoChannel(s.publisher.Publisher) {
		return
	}

	s.publisher.Publisher = &goChannelGuard{
		Publisher:    s.publisher.Publisher,
		installation: s.installation,
		running:      s.router.Running(),
		closing:      closing,
	}
}

// Publish implements message.Publisher.
func (g *goChannelGuard) Publish(topic string, messages ...*message.Message) error {
	// Wait until the router's initial handlers have subscribed, unless this handler stops first.
	select {
	case <-g.running:
	case <-g.closing:
	}

	// Each channel closes when one of the topic's handlers stops. Get them before publishing,
	// because a stopped handler is removed from the list.
	readers := g.installation.readers.snapshot(topic)

	// Publish even during a shutdown, since a subscriber outside the router may still be listening.
	if err := g.Publisher.Publish(topic, messages...); err != nil {
		return err
	}

	// Check afterwards, because a shutdown also ends a Publish that is waiting for an ack. The
	// router stops its handlers one by one, so a reader may be gone before this handler notices.
	isShuttingDown := wait.IsClosed(g.closing) || g.installation.isRouterClosing.Load()
	if isShuttingDown || slices.ContainsFunc(readers, wait.IsClosed) {
		return produced.ErrMaybeDropped
	}
	return nil
}

// topicReaders tracks a router's subscriptions by the Done channels of their contexts.
type topicReaders struct {
	mu      sync.Mutex // guards byTopic
	byTopic map[string][]<-chan struct{}
}

// add tracks a subscription until ctx is canceled.
func (r *topicReaders) add(ctx context.Context, topic string) {
	r.mu.Lock()
	defer r.mu.Unlock()

	if r.byTopic == nil {
		r.byTopic = make(map[string][]<-chan struct{})
	}
	r.byTopic[topic] = append(r.byTopic[topic], ctx.Done())

	context.AfterFunc(ctx, func() { r.removeStopped(topic) })
}

func (r *topicReaders) removeStopped(topic string) {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.byTopic[topic] = slices.DeleteFunc(r.byTopic[topic], wait.IsClosed)
	if len(r.byTopic[topic]) == 0 {
		delete(r.byTopic, topic)
	}
}

// snapshot returns the Done channels of a topic's subscriptions.
func (r *topicReaders) snapshot(topic string) []<-chan struct{} {
	r.mu.Lock()
	defer r.mu.Unlock()

	return slices.Clone(r.byTopic[topic])
}
