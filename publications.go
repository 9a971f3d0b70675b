package idempotency

import (
	"context"
	"maps"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
)

// publishing remembers events whose stored messages the router publishes, until it has acked and the messages are deleted.
type publishing struct {
	store  Store
	logger watermill.LoggerAdapter
	inside atomic.Int64 // deliveries in the middleware, which may add events

	mu          sync.Mutex
	events      map[Key]*publication
	isScheduled bool
	hasFailed   bool // to delete
}

// publication is the end of a delivery. The router acks after it has published.
type publication struct {
	acked, nacked <-chan struct{}
	isDeleted     bool
}

// add makes the ack of a message delete the stored messages of an event.
func (h *publishing) add(key Key, msg *message.Message) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if len(h.events) >= maxPublishing {
		clear(h.events)
	}
	h.events[key] = &publication{acked: msg.Acked(), nacked: msg.Nacked()}
	h.schedule()
}

// find returns the last publication of an event. Its channels are nil if none is known.
func (h *publishing) find(key Key) publication {
	h.mu.Lock()
	defer h.mu.Unlock()
	if last := h.events[key]; last != nil {
		return *last
	}
	return publication{}
}

// deletePublished deletes the stored messages of acked events. It reports whether the router publishes others, or soon may.
func (h *publishing) deletePublished(ctx context.Context) (areLeft bool, err error) {
	var published []Key
	areLeft = h.inside.Load() > 0
	h.mu.Lock()
	maps.DeleteFunc(h.events, func(key Key, e *publication) bool {
		switch {
		case e.isDeleted, isClosed(e.nacked):
			return true
		case isClosed(e.acked):
			published = append(published, key)
		default:
			areLeft = true
		}
		return false
	})
	h.mu.Unlock()
	for keys := range slices.Chunk(published, deletionBatch) {
		if err := h.store.DeleteProduced(ctx, keys); err != nil {
			return areLeft, err
		}
		h.mu.Lock()
		for _, key := range keys {
			if e := h.events[key]; e != nil {
				e.isDeleted = true // it is forgotten next time, because a duplicate may have read the messages just before
			}
		}
		h.mu.Unlock()
	}
	return areLeft, nil
}
