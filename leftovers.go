package idempotency

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
)

// Leftovers are messages that an instance has stored and not published, because it died. The broker may never redeliver their events.

const notRecovered = "idempotency: messages that another instance left behind were not published; see Unpublished of the store"

// recovery publishes leftovers with the publisher of one handler. Only one goroutine uses it.
type recovery struct {
	m         *Middleware
	publisher message.Publisher
	source    origin
	target    string
	closing   <-chan struct{}

	// logged has the events that could not be published, so that each is logged once.
	logged map[Key]bool
	// orphans has the origins whose messages this handler must not publish.
	orphans map[origin]bool
	// skipped counts the orphans of the last pass. The next pass reads that many more events, so that orphans hide no others.
	skipped int
}

// origin is where events come from.
type origin struct{ subscriberID, topic string }

func newRecovery(d *delivery, pub message.Publisher) *recovery {
	return &recovery{
		m: d.m, publisher: pub, closing: d.arrival.closing,
		source: origin{d.claim.SubscriberID, d.claim.Topic}, target: message.PublishTopicFromCtx(d.ctx),
		logged: make(map[Key]bool), orphans: make(map[origin]bool),
	}
}

// publishLeftovers is one pass. It logs the events that it cannot publish, and returns the errors of the store.
func (r *recovery) publishLeftovers(ctx context.Context) error {
	limit := leftoversBatch + len(r.logged)
	// A younger event may be on its way through another instance.
	own, ownErr := r.m.operator.Unpublished(ctx, r.source.subscriberID, r.m.maxHold+leftoversInterval, limit)
	all, allErr := r.m.operator.Unpublished(ctx, "", orphanedAfter, limit+r.skipped)
	r.skipped = 0
	var lookupErr, unpublished error
	// If one shard is down, the events of the others come with an error.
	for _, event := range append(own, all...) {
		from := origin{event.SubscriberID, event.Topic}
		if r.orphans[from] {
			r.skipped++
			continue
		}
		if r.m.publications.find(event.Key).acked != nil {
			continue
		}
		var record *Record
		if record, lookupErr = r.m.operator.Lookup(ctx, event.Key); lookupErr != nil || ctx.Err() != nil {
			break
		}
		switch err := r.publish(record); { //nolint:contextcheck // The deletion outlasts this pass.
		case err == nil, errors.Is(err, errOthers):
			delete(r.logged, event.Key)
		case !r.logged[event.Key]:
			r.logged[event.Key], r.orphans[from] = true, errors.Is(err, errOrphan)
			unpublished = errors.Join(unpublished, fmt.Errorf("event %q: %w", event.Key, err))
		}
	}
	// A closing router may already have closed a publisher that handlers share.
	if unpublished != nil && !isClosed(r.closing) {
		r.m.logger.Error(notRecovered, unpublished, watermill.LogFields{"subscriber": r.source.subscriberID})
	}
	return cmp.Or(ownErr, allErr, lookupErr)
}

// publish sends the stored messages of one event, if it still has any.
func (r *recovery) publish(event *Record) error {
	if event == nil || len(event.Produced) == 0 {
		return nil
	}
	if err := r.adopt(event); err != nil {
		return err
	}
	// While the router closes, its other handlers look as if they were renamed.
	if isClosed(r.closing) && (origin{event.SubscriberID, event.Topic}) != r.source {
		return errOthers
	}
	// The receipt stands for a consumed message. Duplicates wait for it, and its ack deletes the stored messages.
	receipt := message.NewMessage("", nil)
	if !r.m.publications.addFirst(event.Key, receipt) {
		return errOthers
	}
	defer r.m.background.scheduleDeletion()
	if err := guard(func() error { return r.publisher.Publish(r.target, withoutTopic(event.Produced)...) }); err != nil {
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
func (r *recovery) adopt(event *Record) error {
	// Version 3 of the tables has messages without a topic.
	to, isKnown := event.Produced[0].Metadata[topicMetadata]
	isSameTarget, isSameSource := isKnown && to == r.target, event.Topic == r.source.topic
	if event.SubscriberID == r.source.subscriberID {
		// If nobody reads the event's topic, it has a new name. Else the subscriber may have several, each with a handler.
		isRead := r.m.topics.isRead(event.Topic)
		switch {
		case isSameSource, isSameTarget, !isKnown && !isRead:
			return nil
		case isRead:
			return errOthers
		}
		return errOrphan
	}
	if (subscriberKey{r.m.store.Identity(), event.SubscriberID}).isRunning() {
		return errOthers
	}
	// The handler has a new name, or belongs to another service, which may use another broker.
	hasNewPrefix := strings.HasSuffix(r.source.subscriberID, "."+event.SubscriberID)
	if isSameSource && (isSameTarget || !isKnown && hasNewPrefix) {
		return nil
	}
	return errOrphan
}

// topics counts the subscriptions to each topic, on all routers of a [Middleware].
type topics struct {
	mu      sync.Mutex
	readers map[string]int
}

func (t *topics) count(topic string, change int) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.readers[topic] += change; t.readers[topic] == 0 {
		delete(t.readers, topic)
	}
}

func (t *topics) isRead(topic string) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.readers[topic] > 0
}

// idleSubscribers tracks the subscribers of a router that have no recovery yet, because no event has arrived.
type idleSubscribers struct {
	// mayPublish is false if the router has only consumer handlers. Such a router then costs no queries.
	mayPublish atomic.Bool
	// settled has the subscriber IDs that have had an event or a log line.
	settled sync.Map
}

var errIdle = errors.New("their handler has received no event since the start; send it any event, even a duplicate")

// logIdle logs the leftovers of idle subscribers, once for each subscriber.
func (in *installation) logIdle(ctx context.Context) (firstErr error) {
	if !in.idle.mayPublish.Load() {
		return nil
	}
	for handler := range in.roster.all {
		if _, isSettled := in.idle.settled.Load(handler.id); isSettled {
			continue
		}
		events, err := in.m.operator.Unpublished(ctx, handler.id, orphanedAfter, 1)
		firstErr = cmp.Or(firstErr, err)
		if len(events) > 0 {
			in.idle.settled.Store(handler.id, true)
			in.m.logger.Error(notRecovered, errIdle, watermill.LogFields{"subscriber": handler.id})
		}
	}
	return firstErr
}
