package produced

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/core/fault"
	"github.com/watermill-idempotency/idempotency/internal/core/limits"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
)

// publications remembers events whose stored messages the router publishes, until it has acked and the messages are deleted.
type publications struct {
	mu     sync.Mutex
	events map[event.Key]*publication
	// byFirst finds the publications under way by their first message, whose context other middleware may replace.
	byFirst map[*message.Message]*publication
}

// publication is one attempt to publish the stored messages of an event. The mutex of [publications] guards it.
type publication struct {
	acked, nacked <-chan struct{}
	// reported is what the publisher has reported so far.
	reported fate
	// isDeadLetter may be called only after the ack, because outer middleware writes to the message until then. It may be nil.
	isDeadLetter func() bool
	// onUnknown is called if an ack deletes messages whose fate is unknown. It may be nil.
	onUnknown func()
	isDeleted bool
	// isOverdue reports whether a deletion has been tried.
	isOverdue bool
}

// fate says what has become of the messages of a publication.
type fate uint8

const (
	// unknown means that no publisher of Install has seen them. Other middleware may have replaced, dropped or published them on purpose.
	unknown fate = iota
	underWay
	published
	// unpublished messages stay stored, for a duplicate or for the recovery.
	unpublished
)

// newPublication returns a publication that ends with the ack or nack of msg.
func newPublication(msg *message.Message) *publication {
	return &publication{acked: msg.Acked(), nacked: msg.Nacked()}
}

func (e *publication) fate() fate {
	switch {
	case wait.IsClosed(e.nacked):
		return unpublished
	case !wait.IsClosed(e.acked):
		return underWay
	// A dead-letter queue acks if other middleware has failed after the commit.
	case e.reported == unknown && e.isDeadLetter != nil && e.isDeadLetter():
		return unpublished
	}
	return e.reported
}

// isOver reports whether the messages need no further publication.
func (f fate) isOver() bool { return f == published || f == unknown }

// add replaces the publication of an event.
func (p *publications) add(key event.Key, e *publication) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.events == nil || len(p.events) >= limits.MaxPublishing {
		p.events = make(map[event.Key]*publication)
	}
	p.events[key] = e
}

// addFirst is [publications.add] for an event that has no publication yet. It reports whether it added one.
func (p *publications) addFirst(key event.Key, e *publication) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.events[key] != nil {
		return false
	}
	if p.events == nil {
		p.events = make(map[event.Key]*publication)
	}
	p.events[key] = e
	return true
}

// index lets [publications.noteStrays] find a publication until the router has settled it.
func (p *publications) index(first *message.Message, e *publication) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.byFirst == nil {
		p.byFirst = make(map[*message.Message]*publication)
	}
	p.byFirst[first] = e
}

// noteStrays notes that returned messages have reached the publisher without their context, so they were not dropped.
func (p *publications) noteStrays(messages []*message.Message) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, msg := range messages {
		if e := p.byFirst[msg]; e != nil {
			e.onUnknown = nil
		}
	}
}

// report notes how far the publisher has come.
func (p *publications) report(e *publication, f fate) {
	p.mu.Lock()
	defer p.mu.Unlock()
	e.reported = f
}

// reportAll is [publications.report] for each publication that ends with the ack of msg.
func (p *publications) reportAll(msg *message.Message, f fate) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, e := range p.events {
		if e.acked == msg.Acked() {
			e.reported = f
		}
	}
}

// isOver reports whether e is not nil and its messages need no further publication.
func (p *publications) isOver(e *publication) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return e != nil && e.fate().isOver()
}

func (p *publications) isEmpty() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return len(p.events) == 0
}

// find returns the last publication of an event, or nil.
func (p *publications) find(key event.Key) *publication {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.events[key]
}

// deletePublished deletes the stored messages that are out. It reports whether the router publishes others.
func (p *publications) deletePublished(ctx context.Context, remove func(context.Context, []event.Key) error) (areLeft bool, err error) {
	var fresh, overdue []event.Key
	var onUnknown []func()
	p.mu.Lock()
	maps.DeleteFunc(p.byFirst, func(_ *message.Message, e *publication) bool { return e.fate() != underWay })
	maps.DeleteFunc(p.events, func(key event.Key, e *publication) bool {
		switch fate := e.fate(); {
		case e.isDeleted, fate == unpublished:
			return true
		case e.isOverdue:
			overdue = append(overdue, key)
		case fate == underWay:
			areLeft = true
		default:
			if fate == unknown && e.onUnknown != nil {
				onUnknown = append(onUnknown, e.onUnknown)
			}
			fresh, e.isOverdue = append(fresh, key), true
			// The consumed messages must not pile up while the database is away.
			e.isDeadLetter = nil
		}
		return false
	})
	p.mu.Unlock()
	for _, report := range onUnknown {
		report()
	}
	// Overdue events come last, in batches of their own, because their shard may be the only one that is down.
	batches := slices.Collect(slices.Chunk(fresh, limits.DeletionBatch))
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
