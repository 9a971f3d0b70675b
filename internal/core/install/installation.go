package install

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/produced"
)

// installation is the state of one [Installer] on one router. Repeated calls to Install for the
// same router share it.
type installation struct {
	installer    *Installer
	handlers     *handlerSet
	innermost    *innermost
	idle         produced.Idle
	leftOut      leftOutMessages
	readers      topicReaders
	searchBudget searchBudget

	// selections holds the handler names that were passed to each call to Install.
	selections [][]string

	// parkingIDs is where package parking records the subscriber IDs that its subscribers are using
	// on this router.
	parkingIDs sync.Map

	// isRouterClosing is set before the router closes its first subscriber. It closes them
	// concurrently, so one handler's subscriber may be gone before another's shutdown begins.
	isRouterClosing atomic.Bool

	// mu guards subscriptions and stopJobs.
	mu            sync.Mutex
	subscriptions int
	stopJobs      context.CancelFunc
}

func newInstallation(installer *Installer, router *message.Router) *installation {
	in := &installation{installer: installer, handlers: newHandlerSet(router)}
	in.innermost = newInnermost(router, in.middleware)
	in.decorate(router)
	return in
}

// covers reports whether this installation protects a handler.
func (in *installation) covers(handler string) bool {
	return slices.ContainsFunc(in.selections, func(names []string) bool {
		return in.installer.selects(names, handler)
	})
}

// expectedID returns the subscriber ID that a handler has or would get, without registering the
// handler. It returns "" if the options don't give the handler an ID.
func (in *installation) expectedID(handler string) string {
	if entry := in.handlers.find(handler); entry != nil {
		return entry.id
	}

	// A handler that was added after router.Run is registered when its first message arrives, and
	// the error is reported then.
	id, _ := in.installer.SubscriberIDOf(handler)
	return id
}

// addSubscription counts a new subscription. The first one starts the router's background jobs.
func (in *installation) addSubscription(topic string) {
	in.mu.Lock()
	defer in.mu.Unlock()

	in.installer.topics.add(topic, 1)
	in.subscriptions++
	if in.subscriptions == 1 {
		in.handlers.reacquire()
		in.stopJobs = in.startJobs()
	}
}

// removeSubscription undoes addSubscription. Removing the last subscription stops the background
// jobs and releases the subscriber IDs.
func (in *installation) removeSubscription(topic string) {
	in.mu.Lock()
	defer in.mu.Unlock()

	in.installer.topics.add(topic, -1)
	in.subscriptions--
	if in.subscriptions == 0 {
		in.stopJobs()
		in.handlers.release()
	}
}

// startJobs starts the background jobs that have to run even if no event ever arrives.
func (in *installation) startJobs() context.CancelFunc {
	ctx, stop := context.WithCancel(context.Background())

	for _, job := range in.installer.Jobs {
		go job.Run(ctx, in.handlers.ids)
	}
	if tracker := in.installer.Produced; tracker.Finder != nil {
		go tracker.WatchIdle(ctx, &in.idle, in.handlers.ids)
	}
	return stop
}

// HasSubscription reports whether a handler on any of the middleware's routers is subscribed to topic.
func (i *Installer) HasSubscription(topic string) bool {
	return i.topics.has(topic)
}

// topicCounter counts the subscriptions to each topic across all installations of an [Installer].
type topicCounter struct {
	mu            sync.Mutex // guards subscriptions
	subscriptions map[string]int
}

func (c *topicCounter) add(topic string, delta int) {
	c.mu.Lock()
	defer c.mu.Unlock()

	c.subscriptions[topic] += delta
	if c.subscriptions[topic] == 0 {
		delete(c.subscriptions, topic)
	}
}

func (c *topicCounter) has(topic string) bool {
	c.mu.Lock()
	defer c.mu.Unlock()

	return c.subscriptions[topic] > 0
}
