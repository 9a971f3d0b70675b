package produced

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/core/fault"
	"github.com/watermill-idempotency/idempotency/internal/core/limits"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
)

// Leftovers are messages that an instance has stored and not published, because it died. The broker may never redeliver their events.

const notRecovered = "idempotency: messages that another instance left behind were not published; see Unpublished of the store"

// Finder is what recovery needs of a store.
type Finder interface {
	// Unpublished returns claims without fingerprints. An empty subscriberID stands for all.
	Unpublished(ctx context.Context, subscriberID string, olderThan time.Duration, limit int) ([]event.Claim, error)
	Lookup(ctx context.Context, key event.Key) (*event.Record, error)
}

// Neighbours are the other handlers of the process.
type Neighbours interface {
	IsRead(topic string) bool
	IsRunning(subscriberID string) bool
}

// recovery publishes leftovers with the publisher of one handler. Only one goroutine uses it.
type recovery struct {
	*Tracker
	neighbours Neighbours
	publisher  message.Publisher
	source     origin
	target     string
	closing    <-chan struct{}

	// logged has the events that could not be published, so that each is logged once.
	logged map[event.Key]bool
	// orphans has the origins whose messages this handler must not publish.
	orphans map[origin]bool
	// skipped counts the orphans of the last pass. The next pass reads that many more events, so that orphans hide no others.
	skipped int
}

// origin is where events come from.
type origin struct{ subscriberID, topic string }

// Recover publishes leftovers at once and then each minute. ctx belongs to a message, because only those carry the handler's topics.
// stop leaves the last pass a moment, because some processes live for one event.
func (t *Tracker) Recover(ctx context.Context, subscriberID string, pub message.Publisher, n Neighbours, closing <-chan struct{}) (stop func()) {
	r := &recovery{
		Tracker: t, neighbours: n, publisher: pub, closing: closing,
		source: origin{subscriberID, message.SubscribeTopicFromCtx(ctx)}, target: message.PublishTopicFromCtx(ctx),
		logged: make(map[event.Key]bool), orphans: make(map[origin]bool),
	}
	return r.run() //nolint:contextcheck // Recovery outlasts the message.
}

func (r *recovery) run() (stop func()) {
	ctx, abort := context.WithCancel(context.Background())
	ticking, stopTicking := context.WithCancel(ctx)
	pass, done := r.leftoversPass(ctx, watermill.LogFields{"subscriber": r.source.subscriberID}, r.publishLeftovers), make(chan struct{})
	go func() {
		defer close(done)
		for {
			pass()
			select {
			case <-time.After(limits.LeftoversInterval):
			case <-ticking.Done():
				return
			case <-r.closing:
				return
			}
		}
	}()
	return func() {
		stopTicking()
		wait.ClosesWithin(done, limits.CloseTimeout)
		abort()
	}
}

// leftoversPass limits the time of a search for leftovers. Of a series of errors, it logs only the first.
func (t *Tracker) leftoversPass(ctx context.Context, fields watermill.LogFields, search func(ctx context.Context) error) func() {
	lastFailed := false
	return func() {
		limited, cancel := context.WithTimeout(ctx, limits.BackgroundTimeout)
		defer cancel()
		err := fault.Guard(func() error { return search(limited) })
		if err != nil && !lastFailed && ctx.Err() == nil {
			t.Logger.Error("idempotency: search for returned messages that are left behind failed; trying again each minute", err, fields)
		}
		lastFailed = err != nil
	}
}

// publishLeftovers is one pass. It logs the events that it cannot publish, and returns the errors of the store.
func (r *recovery) publishLeftovers(ctx context.Context) error {
	limit := limits.LeftoversBatch + len(r.logged)
	// A younger event may be on its way through another instance.
	own, ownErr := r.Finder.Unpublished(ctx, r.source.subscriberID, r.MaxHold+limits.LeftoversInterval, limit)
	all, allErr := r.Finder.Unpublished(ctx, "", limits.OrphanedAfter, limit+r.skipped)
	r.skipped = 0
	var lookupErr, unpublished error
	// If one shard is down, the events of the others come with an error.
	for _, e := range append(own, all...) {
		from := origin{e.SubscriberID, e.Topic}
		if r.orphans[from] {
			r.skipped++
			continue
		}
		if r.publications.find(e.Key) != nil {
			continue
		}
		var record *event.Record
		if record, lookupErr = r.Finder.Lookup(ctx, e.Key); lookupErr != nil || ctx.Err() != nil {
			break
		}
		switch err := r.publish(record); { //nolint:contextcheck // The deletion outlasts this pass.
		case err == nil, errors.Is(err, errOthers):
			delete(r.logged, e.Key)
		case !r.logged[e.Key]:
			r.logged[e.Key], r.orphans[from] = true, errors.Is(err, errOrphan)
			unpublished = errors.Join(unpublished, fmt.Errorf("event %q: %w", e.Key, err))
		}
	}
	// A closing router may already have closed a publisher that handlers share.
	if unpublished != nil && !wait.IsClosed(r.closing) {
		r.Logger.Error(notRecovered, unpublished, watermill.LogFields{"subscriber": r.source.subscriberID})
	}
	return cmp.Or(ownErr, allErr, lookupErr)
}

// publish sends the stored messages of one event, if it still has any.
func (r *recovery) publish(e *event.Record) error {
	if e == nil || len(e.Produced) == 0 {
		return nil
	}
	if err := r.adopt(e); err != nil {
		return err
	}
	// While the router closes, its other handlers look as if they were renamed.
	if wait.IsClosed(r.closing) && (origin{e.SubscriberID, e.Topic}) != r.source {
		return errOthers
	}
	// The receipt stands for a consumed message. Duplicates wait for it, and its ack deletes the stored messages.
	receipt := message.NewMessage("", nil)
	if !r.publications.addFirst(e.Key, newPublication(receipt)) {
		return errOthers
	}
	defer r.scheduleDeletion()
	if err := fault.Guard(func() error { return r.publisher.Publish(r.target, withoutTopic(e.Produced)...) }); err != nil {
		receipt.Nack()
		return err
	}
	receipt.Ack()
	return nil
}

var (
	errOthers = errors.New("another handler of this process publishes them")
	errOrphan = errors.New("no handler of this process replaces the one that returned them; start one, or discard them with DeleteProduced")
)

// adopt returns an error if this handler must not publish the messages of an event.
func (r *recovery) adopt(e *event.Record) error {
	// Version 3 of the tables has messages without a topic.
	to, isKnown := e.Produced[0].Metadata[topicMetadata]
	isSameTarget, isSameSource := isKnown && to == r.target, e.Topic == r.source.topic
	if e.SubscriberID == r.source.subscriberID {
		// If nobody reads the event's topic, it has a new name. Else the subscriber may have several, each with a handler.
		isRead := r.neighbours.IsRead(e.Topic)
		switch {
		case isSameSource, isSameTarget, !isKnown && !isRead:
			return nil
		case isRead:
			return errOthers
		}
		return errOrphan
	}
	if r.neighbours.IsRunning(e.SubscriberID) {
		return errOthers
	}
	// The handler has a new name, or belongs to another service, which may use another broker.
	hasNewPrefix := strings.HasSuffix(r.source.subscriberID, "."+e.SubscriberID)
	if isSameSource && (isSameTarget || !isKnown && hasNewPrefix) {
		return nil
	}
	return errOrphan
}

// Idle tracks the subscribers of a router that have no recovery yet, because no event has arrived.
type Idle struct {
	// MayPublish is false if the router has only consumer handlers. Such a router then costs no queries.
	MayPublish atomic.Bool
	// settled has the subscriber IDs that [Tracker.WatchIdle] need not check again. Either an event has started the recovery of their
	// unpublished messages, or those were already logged.
	settled sync.Map
}

// Settle notes a subscriber's first event.
func (i *Idle) Settle(subscriberID string) { i.settled.Store(subscriberID, true) }

var errIdle = errors.New("their handler has received no event since the start; send it any event, even a duplicate")

// WatchIdle logs the leftovers of idle subscribers, once for each, until ctx ends.
func (t *Tracker) WatchIdle(ctx context.Context, idle *Idle, subscriberIDs iter.Seq[string]) {
	wait.Every(ctx, limits.LeftoversInterval, t.leftoversPass(ctx, nil, func(ctx context.Context) (firstErr error) {
		for id := range subscriberIDs {
			if _, isSettled := idle.settled.Load(id); isSettled || !idle.MayPublish.Load() {
				continue
			}
			events, err := t.Finder.Unpublished(ctx, id, limits.OrphanedAfter, 1)
			firstErr = cmp.Or(firstErr, err)
			if len(events) > 0 {
				idle.Settle(id)
				t.Logger.Error(notRecovered, errIdle, watermill.LogFields{"subscriber": id})
			}
		}
		return firstErr
	}))
}
