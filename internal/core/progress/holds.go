package progress

import (
	"maps"
	"sync"
	"sync/atomic"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/core/fault"
	"github.com/watermill-idempotency/idempotency/internal/core/limits"
)

// Holds records which events wait, why, and since when. It has its own lock, because a logger may block under the lock of [Outages].
type Holds struct {
	mu      sync.Mutex
	events  map[holdKey]*hold
	sweptAt time.Time
	// hasEvents reports whether the map has any entry. Each delivery reads it first, and so needs no lock while no event waits.
	hasEvents atomic.Bool
}

// holdKey may have empty parts after a mistake in the setup.
type holdKey struct{ handler, eventID string }

// hold is the wait of one event. It outlasts a delivery, or no outage would look longer than the broker's ack deadline.
type hold struct {
	holdKey
	// reason is empty until the wait is worth a report.
	reason                     fault.Reason
	err                        error
	since, notedAt, returnedAt time.Time
	// holders counts the deliveries and batches that have the event. It is 0 while the broker has it.
	holders int
}

// ending says how a delivery or batch has finished with an event. It decides whether [Holds.leave] forgets the event's wait, or keeps
// it for a later step or delivery.
type ending uint8

const (
	// done means that the middleware has finished with the event. A wait for a publisher is kept, because the router publishes later.
	done ending = iota
	// published means that the publisher has given its last answer, so the wait is forgotten.
	published
	// returned means that the message goes back to the broker. The wait is kept, so that the redelivery continues it.
	returned
)

// AddStray counts a message whose handler is unknown, until remove is called.
func (h *Holds) AddStray(err error) (remove func()) {
	held := h.join("", []string{""}, time.Now())
	h.note(held, fault.CorrectSetup, err)
	return func() { h.leave(held, returned) }
}

// join adds a holder to each event.
func (h *Holds) join(handler string, eventIDs []string, since time.Time) (held []*hold) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.sweep()
	if h.events == nil {
		h.events = make(map[holdKey]*hold)
	}
	for _, id := range eventIDs {
		key := holdKey{handler, id}
		if h.events[key] == nil {
			h.events[key] = &hold{holdKey: key, since: since}
		}
		h.events[key].holders++
		held = append(held, h.events[key])
	}
	h.hasEvents.Store(true)
	return held
}

// rejoin adds a holder to an event only if that has waited before.
func (h *Holds) rejoin(key holdKey) []*hold {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.sweep()
	e := h.events[key]
	if e == nil {
		return nil
	}
	e.holders++
	return []*hold{e}
}

// sweep forgets the events that have not come back. The caller must hold the lock.
func (h *Holds) sweep() {
	now := time.Now()
	if now.Sub(h.sweptAt) < limits.Noticeable {
		return
	}
	h.sweptAt = now
	maps.DeleteFunc(h.events, func(_ holdKey, e *hold) bool {
		return e.holders == 0 && now.Sub(e.returnedAt) > limits.LatestRedelivery
	})
	h.hasEvents.Store(len(h.events) > 0)
}

// note records why the events wait. Healthy events also get another attempt or delivery, so those reasons begin no report at once.
func (h *Holds) note(held []*hold, reason fault.Reason, err error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	now := time.Now()
	for _, e := range held {
		isUsual := reason == aRetry || reason == aRedelivery && now.Sub(e.since) < limits.NoProgress
		if e.reason != "" || !isUsual {
			e.reason, e.err, e.notedAt = reason, err, now
		}
	}
}

// leave undoes [Holds.join].
func (h *Holds) leave(held []*hold, how ending) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, e := range held {
		if e.holders--; how == returned {
			e.returnedAt = time.Now()
		}
		mayGoOn := how == returned || how == done && e.reason == fault.APublisher
		if e.holders == 0 && (!mayGoOn || len(h.events) > limits.MaxRedelivered) {
			delete(h.events, e.holdKey)
		}
	}
	h.hasEvents.Store(len(h.events) > 0)
}

// current returns copies, so that no method of a user's error runs under the lock.
func (h *Holds) current(now time.Time) (held []hold) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, e := range h.events {
		if e.holders > 0 && e.reason != "" && now.Sub(e.since) >= limits.Noticeable {
			held = append(held, *e)
		}
	}
	return held
}
