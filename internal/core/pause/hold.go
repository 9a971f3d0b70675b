package pause

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermill-idempotency/idempotency/internal/background"
	"github.com/watermill-idempotency/idempotency/internal/limits"
	"github.com/watermill-idempotency/idempotency/internal/wait"
)

// ErrRefused is what the library's stores return for a claim that a pause has refused.
var ErrRefused = fmt.Errorf("%w, so the database refused the claim", ErrPaused)

// Hold keeps a handler's events waiting, from the first claim that a pause refuses until the pause
// ends. Unlike a [Switch], it needs no subscription and costs nothing beforehand. It has no
// goroutine either, since one of the waiting events polls for all of them.
//
// A Hold is also the error with which a nested handler asks its caller to do the waiting.
type Hold struct { //nolint:errname // It only serves as an error for nested handlers.
	watcher      *Watcher
	subscriberID string
	logger       watermill.LoggerAdapter

	// ended is closed when a poll finds no pause.
	ended chan struct{}

	// nextPoll holds the time of the next poll, except while an event has taken on the polling.
	nextPoll chan time.Time

	waiting atomic.Int64
}

// Hold returns the handler's hold, and begins one if there is none.
func (w *Watcher) Hold(subscriberID string) *Hold {
	h := &Hold{
		watcher:      w,
		subscriberID: subscriberID,
		logger:       w.logger.With(watermill.LogFields{"subscriber": subscriberID}),
		ended:        make(chan struct{}),
		nextPoll:     make(chan time.Time, 1),
	}

	// The delay prevents a busy loop if the poll can't see the pause, as on a lagging replica.
	h.nextPoll <- time.Now().Add(limits.PauseInterval)

	existing, isExisting := w.holds.LoadOrStore(subscriberID, h)
	if isExisting {
		return existing.(*Hold) //nolint:forcetypeassert // Nothing else is stored.
	}

	logPaused(h.logger, subscriberID)
	return h
}

// FindHold returns the handler's hold, or nil if there is none.
func (w *Watcher) FindHold(subscriberID string) *Hold {
	found, _ := w.holds.Load(subscriberID)
	h, _ := found.(*Hold)
	return h
}

// IsHolding reports whether any of the handler's events are waiting in a hold.
func (w *Watcher) IsHolding(subscriberID string) bool {
	h := w.FindHold(subscriberID)
	return h != nil && h.waiting.Load() > 0
}

// AwaitResume waits until the handler is resumed, and returns false if ctx ends first.
func (h *Hold) AwaitResume(ctx context.Context) bool {
	h.waiting.Add(1)
	defer h.waiting.Add(-1)

	select {
	case <-h.ended:
	case <-ctx.Done():
	case next := <-h.nextPoll:
		h.poll(ctx, next)
	}
	return wait.IsClosed(h.ended)
}

// poll ends the hold as soon as it finds no pause. If ctx ends first, it leaves the polling to
// another event.
func (h *Hold) poll(ctx context.Context, next time.Time) {
	for wait.Sleep(ctx, time.Until(next)) {
		poll := background.NewPoll(limits.PauseInterval)
		isPaused, err := queryPaused(background.WithPoll(ctx, poll), h.watcher.store, h.subscriberID)
		if ctx.Err() != nil {
			break
		}

		// After an error, the events go back to their claims. Those are safe whether or not the
		// handler is paused, and report an outage as usual.
		if err != nil || !isPaused {
			h.watcher.holds.Delete(h.subscriberID)
			close(h.ended)

			if err == nil {
				logResumed(h.logger)
			}
			return
		}
		next = time.Now().Add(poll.Delay())
	}
	h.nextPoll <- next
}

func (h *Hold) Error() string {
	return fmt.Sprintf("handler %q is paused", h.subscriberID)
}

// Unwrap returns [ErrRefused].
func (h *Hold) Unwrap() error {
	return ErrRefused
}
