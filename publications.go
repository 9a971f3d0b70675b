package idempotency

import (
	"context"
	"maps"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/ThreeDotsLabs/watermill/message"
)

// publications remembers events whose stored messages the router publishes, until it has acked and the messages are deleted.
type publications struct {
	store Store
	// deliveries counts the messages in the middleware, which may still add events.
	deliveries atomic.Int64

	mu     sync.Mutex
	events map[Key]*publication
}

// publication is one attempt to publish the stored messages of an event. An ack shows that it succeeded.
type publication struct {
	acked, nacked <-chan struct{}
	isDeleted     bool
	// isOverdue reports whether a deletion has been tried.
	isOverdue bool
}

// add makes the ack of a message delete the stored messages of an event.
func (p *publications) add(key Key, msg *message.Message) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if len(p.events) >= maxPublishing {
		clear(p.events)
	}
	p.events[key] = &publication{acked: msg.Acked(), nacked: msg.Nacked()}
}

// addFirst is [publications.add] for an event that has no publication yet. It reports whether it added one.
func (p *publications) addFirst(key Key, msg *message.Message) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.events[key] != nil {
		return false
	}
	p.events[key] = &publication{acked: msg.Acked(), nacked: msg.Nacked()}
	return true
}

func (p *publications) isEmpty() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return len(p.events) == 0
}

// find returns the last publication of an event. Its channels are nil if none is known.
func (p *publications) find(key Key) publication {
	p.mu.Lock()
	defer p.mu.Unlock()
	if last := p.events[key]; last != nil {
		return *last
	}
	return publication{}
}

// deletePublished deletes the stored messages of acked events. It reports whether the router publishes others, or soon may.
func (p *publications) deletePublished(ctx context.Context) (areLeft bool, err error) {
	var published, overdue []Key
	areLeft = p.deliveries.Load() > 0
	p.mu.Lock()
	maps.DeleteFunc(p.events, func(key Key, e *publication) bool {
		switch {
		case e.isDeleted, isClosed(e.nacked):
			return true
		case e.isOverdue:
			overdue = append(overdue, key)
		case isClosed(e.acked):
			published, e.isOverdue = append(published, key), true
		default:
			areLeft = true
		}
		return false
	})
	p.mu.Unlock()
	// Overdue events come last, in batches of their own, because their shard may be the only one that is down.
	batches := slices.Collect(slices.Chunk(published, deletionBatch))
	for _, keys := range slices.AppendSeq(batches, slices.Chunk(overdue, deletionBatch)) {
		if err := guard(func() error { return p.store.DeleteProduced(ctx, keys) }); err != nil {
			return areLeft, err
		}
		p.mu.Lock()
		for _, key := range keys {
			if e := p.events[key]; e != nil {
				// The entry stays until the next pass, because a duplicate may have just read the messages.
				e.isDeleted = true
			}
		}
		p.mu.Unlock()
	}
	return areLeft, nil
}
