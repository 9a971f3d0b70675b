package install

import (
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

	readers := g.installation.installer.Service.Readers.Snapshot(topic)

	// Publish even during a shutdown, since a subscriber outside the router may still be listening.
	if err := g.Publisher.Publish(topic, messages...); err != nil {
		return err
	}

	// Check afterwards, because a shutdown also ends a Publish that is waiting for an ack. The
	// router stops its handlers one by one, so a reader may be gone before this handler notices.
	isShuttingDown := wait.IsClosed(g.closing) || g.installation.isRouterClosing.Load()
	if isShuttingDown || readers.HasStopped() {
		return produced.ErrMaybeDropped
	}
	return nil
}
