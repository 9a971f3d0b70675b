package outbox

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/compat"
	"github.com/watermill-idempotency/idempotency/internal/service"
)

// A topic that has no subscriber may be about to get one, or may never. Its first message waits for
// a while, and is then left to the GoChannel so that it can't block the others for good.
const (
	// shortPatience applies while the routers run, if the outbox was empty when they started.
	shortPatience = retryInterval

	// longPatience ends before the wait would be logged as a failure.
	longPatience = logAfter - 2*retryInterval
)

var errNoReader = errors.New("a GoChannel drops the messages of a handler that isn't running, so this one waits " +
	"until all the middleware's routers have started and the topic's handler is subscribed")

// goChannelGuard keeps a forwarder from deleting a message that a GoChannel may have dropped.
type goChannelGuard struct {
	broker   message.Publisher
	services []*service.Service

	// opened is the service that was given to Open. It's nil if the user chose when to start
	// forwarding, and so has already added the handlers.
	opened *service.Service

	hadBacklog bool

	// waitingSince maps a topic to the time when it first had to wait for a subscriber.
	waitingSince sync.Map
}

func newGoChannelGuard(ctx context.Context, s *start) *goChannelGuard {
	o := s.publisher.outbox
	g := &goChannelGuard{broker: s.publisher.broker, services: s.services(), opened: o.service}

	if g.opened != nil {
		lastOffset, err := queryInTx(ctx, o, o.dialect.LastOffset)
		g.hadBacklog = lastOffset != 0 || err != nil
	}
	return g
}

// guard calls publish, and returns an error if a handler for the topic may have missed the message.
func (g *goChannelGuard) guard(topic string, publish func() error) error {
	readers := make([]service.Snapshot, len(g.services))
	for i, svc := range g.services {
		readers[i] = svc.Readers.Snapshot(topic)
	}

	if slices.ContainsFunc(readers, service.Snapshot.HasStopped) {
		return errNoReader
	}
	if g.opened != nil && g.awaitsReader(topic, readers[0]) {
		return errNoReader
	}

	if err := publish(); err != nil {
		return err
	}

	// A shutdown also ends a Publish that is waiting for an ack.
	if slices.ContainsFunc(readers, service.Snapshot.HasStopped) {
		return errNoReader
	}
	return nil
}

// awaitsReader reports whether a topic's messages should wait for a handler that has stopped, or has
// yet to subscribe.
func (g *goChannelGuard) awaitsReader(topic string, readers service.Snapshot) bool {
	isRead := readers.HasHandlers() || compat.GoChannelKeeps(g.broker, topic)
	switch {
	case isRead && !readers.IsStarting:
		g.waitingSince.Delete(topic)
		return false
	case !isRead && (readers.WasRead || readers.IsStarting):
		return true
	}

	// Without Install, a shutdown also looks like a topic that nobody reads.
	patience := shortPatience
	if g.hadBacklog || readers.IsStarting || !g.opened.Readers.HasRouter() {
		patience = longPatience
	}

	since, _ := g.waitingSince.LoadOrStore(topic, time.Now())
	return time.Since(since.(time.Time)) < patience //nolint:forcetypeassert // Nothing else is stored.
}
