package produced

import (
	"context"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/core/fault"
	"github.com/watermill-idempotency/idempotency/internal/core/limits"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
)

// publications remembers events whose stored messages the router publishes, until it has acked and the messages are deleted.
type publications struct {
	// deliveries counts the messages in the middleware, which may still add events.
	deliveries atomic.Int64

	mu     sync.Mutex
	events map[event.Key]*publication
}

// publication is one attempt to publish the stored messages of an event. An ack shows that it succeeded.
type publication struct {
	acked, nacked <-chan struct{}
	isDeleted     bool
	// isOverdue reports whether a deletion has been tried.
	isOverdue bool
}

// add makes the ack of a message delete the stored messages of an event.
func (p *publications) add(key event.Key, msg *message.Message) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.events == nil || len(p.events) >= limits.MaxPublishing {
		p.events = make(map[event.Key]*publication)
	}
	p.events[key] = &publication{acked: msg.Acked(), nacked: msg.Nacked()}
}

// addFirst is [publications.add] for an event that has no publication yet. It reports whether it added one.
func (p *publications) addFirst(key event.Key, msg *message.Message) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.events[key] != nil {
		return false
	}
	if p.events == nil {
		p.events = make(map[event.Key]*publication)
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
func (p *publications) find(key event.Key) publication {
	p.mu.Lock()
	defer p.mu.Unlock()
	if last := p.events[key]; last != nil {
		return *last
	}
	return publication{}
}

// deletePublished deletes the stored messages of acked events. It reports whether the router publishes others, or soon may.
func (p *publications) deletePublished(ctx context.Context, remove func(context.Context, []event.Key) error) (areLeft bool, err error) {
	var published, overdue []event.Key
	areLeft = p.deliveries.Load() > 0
	p.mu.Lock()
	maps.DeleteFunc(p.events, func(key event.Key, e *publication) bool {
		switch {
		case e.isDeleted, wait.IsClosed(e.nacked):
			return true
		case e.isOverdue:
			overdue = append(overdue, key)
		case wait.IsClosed(e.acked):
			published, e.isOverdue = append(published, key), true
		default:
			areLeft = true
		}
		return false
	})
	p.mu.Unlock()
	// Overdue events come last, in batches of their own, because their shard may be the only one that is down.
	batches := slices.Collect(slices.Chunk(published, limits.DeletionBatch))
	for _, keys := range slices.AppendSeq(batches, slices.Chunk(overdue, limits.DeletionBatch)) {
		if err := fault.Guard(func() error { return remove(ctx, keys) }); err != nil {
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

// scheduleDeletion deletes published messages soon. The timer runs only while there are publications.
func (t *Tracker) scheduleDeletion() {
	if t.isDeletionScheduled.Swap(true) {
		return
	}
	time.AfterFunc(limits.DeletionInterval, func() {
		ctx, cancel := context.WithTimeout(context.Background(), limits.BackgroundTimeout)
		defer cancel()
		_, err := t.publications.deletePublished(ctx, t.Delete)
		if err != nil && !t.lastDeleteFailed {
			t.Logger.Error("idempotency: published messages are still stored; trying to delete them until it succeeds", err, nil)
		}
		t.lastDeleteFailed = err != nil
		t.isDeletionScheduled.Store(false)
		if !t.publications.isEmpty() {
			t.scheduleDeletion()
		}
	})
}

// Flush waits a moment for the acks of the last messages, because those that stay stored would be published again.
func (t *Tracker) Flush() error {
	ctx, cancel := context.WithTimeout(context.Background(), limits.CloseTimeout)
	defer cancel()
	for {
		areLeft, err := t.publications.deletePublished(ctx, t.Delete)
		if !areLeft || err != nil || !wait.Backoff(ctx, limits.FirstPause, 1) {
			return err
		}
	}
}
