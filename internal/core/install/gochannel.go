package install

import (
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/compat"
	"github.com/watermill-idempotency/idempotency/internal/core/produced"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
)

// goChannelGuard wraps the publisher of a protected handler that returns messages to a GoChannel.
//
// A GoChannel drops a message that has no subscriber and still reports success, after which we'd
// delete the stored copy. Its subscribers are usually handlers on the same router, so its success
// only counts between the router's startup and the beginning of its shutdown.
type goChannelGuard struct {
	message.Publisher
	installation *installation
	// running is closed once all of the router's handlers have subscribed.
	running <-chan struct{}
	// closing is closed when this handler's shutdown begins.
	closing <-chan struct{}
}

// guardGoChannel adds a [goChannelGuard] if the handler needs one. Call it before the first message.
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
	select {
	case <-g.running:
	case <-g.closing:
	}

	// Publish even during a shutdown, since a subscriber outside the router may still be listening.
	if err := g.Publisher.Publish(topic, messages...); err != nil {
		return err
	}

	// Check afterwards, because a shutdown also ends a Publish that is waiting for an ack.
	if wait.IsClosed(g.closing) || g.installation.isRouterClosing.Load() {
		return produced.ErrMaybeDropped
	}
	return nil
}
