package idempotency

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill"
)

// leftovers are messages that an instance has stored and not published, because it died. The broker may never redeliver their
// events.
type leftovers struct {
	mu       sync.Mutex
	nextLook time.Time
	failed   map[Key]bool    // those that are logged
	orphans  map[origin]bool // that this handler cannot publish
	passed   int             // orphans in the last look
}

// origin is where events come from.
type origin struct{ subscriberID, topic string }

// publishLeftovers looks for leftovers once a minute, after the handler has published something.
func (p *publisher) publishLeftovers(d *delivery, topic string) {
	l := &p.leftovers
	operator := p.m.operator
	if operator == nil || !l.mu.TryLock() { // another message sees to it
		return
	}
	defer l.mu.Unlock()
	if time.Now().Before(l.nextLook) || d.arrival.ctx.Err() != nil { // the broker has the message back, so the next one looks
		return
	}
	l.nextLook = time.Now().Add(leftoversInterval)
	ctx, cancel := context.WithTimeout(d.arrival.ctx, leftoversTimeout)
	defer cancel()

	// An event that is younger may be on its way through another instance.
	limit := leftoversBatch + len(l.failed)
	own, err := operator.Unpublished(ctx, d.claim.SubscriberID, p.m.maxHold+leftoversInterval, limit)
	all, allErr := operator.Unpublished(ctx, "", orphanedAfter, limit+l.passed)
	err, l.passed = errors.Join(err, allErr), 0
	for _, event := range append(own, all...) {
		from := origin{event.SubscriberID, event.Topic}
		if l.orphans[from] {
			l.passed++
			continue
		}
		if p.m.publications.find(event.Key).acked != nil {
			continue // it is under way
		}
		record, lookupErr := operator.Lookup(ctx, event.Key)
		if lookupErr != nil {
			err = lookupErr
			break
		}
		if record == nil || len(record.Produced) == 0 {
			continue
		}
		publishErr := p.adopt(d, topic, record)
		if publishErr == nil {
			publishErr = guard(func() error { return p.Publisher.Publish(topic, withoutTopic(record.Produced)...) })
		}
		switch {
		case publishErr == nil:
			p.m.publications.add(event.Key, d.arrival.msg) // they are deleted with those of this message
		case errors.Is(publishErr, errOthers):
		case !l.failed[event.Key]: // the next look tries again, and logs nothing
			l.failed[event.Key], l.orphans[from] = true, errors.Is(publishErr, errOrphan)
			err = errors.Join(err, fmt.Errorf("event %q: %w", event.Key, publishErr))
		}
	}
	if err != nil && d.arrival.ctx.Err() == nil {
		p.m.logger.Error("idempotency: messages that another instance left behind were not published; see Unpublished of the store", err, watermill.LogFields{"subscriber": d.claim.SubscriberID})
	}
}

var (
	errOthers = errors.New("another handler of this process publishes them")
	errOrphan = errors.New("no handler of this process replaces the one that returned them; start one, or discard them with DeleteProduced")
)

// adopt returns an error if this handler must not publish the messages of an event.
func (p *publisher) adopt(d *delivery, topic string, event *Record) error {
	// Version 3 of the tables has messages without a topic.
	to, isKnown := event.Produced[0].Metadata[topicMetadata]
	isSameTarget, isSameSource := isKnown && to == topic, event.Topic == d.claim.Topic
	if event.SubscriberID == d.claim.SubscriberID {
		// If nobody reads the event's topic, it has a new name. Else the subscriber may have several, each with a handler.
		_, isRead := p.m.topics.Load(event.Topic)
		switch {
		case isSameSource, isSameTarget, !isKnown && !isRead:
			return nil
		case isRead:
			return errOthers
		}
		return errOrphan
	}
	if _, isRunning := subscribers.Load([2]string{p.m.store.Identity(), event.SubscriberID}); isRunning {
		return errOthers
	}
	// The handler has a new name, or belongs to another service, which may use another broker.
	hasNewPrefix := strings.HasSuffix(d.claim.SubscriberID, "."+event.SubscriberID)
	if isSameSource && (isSameTarget || !isKnown && hasNewPrefix) {
		return nil
	}
	return errOrphan
}
