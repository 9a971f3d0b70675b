// Package progress reports messages that make no progress. It never changes what happens to them.
package progress

import (
	"cmp"
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/core/fault"
	"github.com/watermill-idempotency/idempotency/internal/core/limits"
	"github.com/watermill-idempotency/idempotency/internal/core/logs"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
)

// These are the phases of an attempt.
const (
	TheClaim   fault.Reason = "another delivery of the same event, or for a connection"
	ACall      fault.Reason = "a call to another service"
	TheHandler fault.Reason = "their handler"
	TheCommit  fault.Reason = "COMMIT"
)

// Only [Holds] has these reasons, because the delivery logs them in its own words.
const (
	aRetry      fault.Reason = "a retry"
	aRedelivery fault.Reason = "a delivery that does not go back to the broker"
)

// These hints are for a handler that hangs.
const (
	eventHangs = "add middleware.Timeout, and pass msg.Context() to all that the handler waits for; " +
		"to give up this event, run: idempotency skip SUBSCRIBER ID"
	batchHangs = "add middleware.Timeout, and pass msg.Context() to all that the handler waits for; " +
		"to find the one event that hangs, restart with " + wait.OneByOneVariable + "=1; to give up that event, run: idempotency skip SUBSCRIBER ID"
)

// SelfWaiter is a transaction that can see its handler wait for it.
type SelfWaiter interface {
	SelfWait(ctx context.Context) error
}

// Subject is the delivery that a [Watch] looks at. Its methods are also called beside a running phase.
type Subject interface {
	Info() event.Info
	// Stalled reports a phase that takes long.
	Stalled(err error)
}

// Watch times the phases of one delivery, and counts it in an outage while it waits.
type Watch struct {
	Outages *Outages
	Subject Subject
	// Batch has the IDs of all events in the transaction. It is nil outside of a batch.
	Batch []string
	// Took has the phases that have ended.
	Took event.Durations
	// ReceivedAt is when the message came from the broker, or from the table if IsParkedRetry is set.
	ReceivedAt    time.Time
	IsParkedRetry bool

	mu     sync.Mutex
	reason fault.Reason
	held   []*hold
	ending ending
}

// Measure runs a phase. It logs and reports one that takes long. The argument tx is nil unless the phase is the handler.
func (w *Watch) Measure(ctx context.Context, phase fault.Reason, tx SelfWaiter, run func()) {
	ctx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	var watching sync.WaitGroup
	watching.Add(1)
	timer := time.AfterFunc(limits.SelfWaitInterval, func() {
		defer watching.Done()
		w.watch(ctx, phase, tx)
	})
	began := time.Now()
	// A deferred function runs even if the handler calls runtime.Goexit.
	defer func() {
		elapsed := time.Since(began)
		cancel()
		if !timer.Stop() {
			watching.Wait()
		}
		switch phase { //nolint:exhaustive // No result has the others.
		case TheClaim:
			w.Took.Claim = elapsed
		case TheHandler:
			w.Took.Handler = elapsed
		case TheCommit:
			w.Took.Commit = elapsed
		}
	}()
	run()
}

// watch runs beside a phase until ctx ends.
func (w *Watch) watch(ctx context.Context, phase fault.Reason, tx SelfWaiter) {
	began := time.Now().Add(-limits.SelfWaitInterval)
	isWatched := tx != nil
	for ctx.Err() == nil {
		if isWatched {
			if err := tx.SelfWait(ctx); err != nil && ctx.Err() == nil {
				w.Outages.Logger.Error(logs.Mistake(logs.SelfWait, "idempotency: handler waits for itself"), err, w.fields(""))
				isWatched = false
			}
		}
		if time.Since(began) >= limits.NoProgress {
			var hint string
			// Each handler gets its own log line, because each may hang for another reason.
			if phase == TheHandler {
				phase = fault.Reason(fmt.Sprintf("%s %q", phase, w.Subject.Info().SubscriberID))
				if hint = eventHangs; len(w.Batch) > 1 {
					hint = batchHangs
				}
			}
			err := fmt.Errorf("it takes longer than %v", limits.NoProgress)
			w.enter(phase, err, hint)
			// An event that waits for its publisher is already reported as processed.
			if phase != fault.APublisher {
				w.Subject.Stalled(fmt.Errorf("waiting for %s: %w", phase, err))
			}
			return
		}
		wait.Backoff(ctx, limits.SelfWaitInterval, 1)
	}
}

// WaitFor counts the message in an outage. Only the first message of an outage is logged.
func (w *Watch) WaitFor(reason fault.Reason, err error) { w.enter(reason, err, "") }

func (w *Watch) enter(reason fault.Reason, err error, hint string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	// A parked event soon goes back to its table. If its retry hangs, it keeps the broker's messages from running.
	if !w.IsParkedRetry || time.Since(w.ReceivedAt) >= limits.NoProgress {
		w.hold(reason, err)
	}
	if w.reason == reason {
		return
	}
	if w.reason != "" {
		w.Outages.Leave(w.reason)
	}
	w.reason = reason
	w.Outages.Enter(reason, err, w.fields(hint))
}

// hold needs the lock.
func (w *Watch) hold(reason fault.Reason, err error) {
	if w.held == nil {
		info, eventIDs := w.Subject.Info(), w.Batch
		if eventIDs == nil {
			eventIDs = []string{info.EventID}
		}
		w.held = w.Outages.Holds.join(nameOf(info), eventIDs, w.ReceivedAt)
	}
	w.Outages.Holds.note(w.held, reason, err)
}

// nameOf falls back to the subscriber ID, because a handler without a router has no name.
func nameOf(info event.Info) string { return cmp.Or(info.Handler, info.SubscriberID) }

func (w *Watch) fields(hint string) watermill.LogFields {
	fields := w.Subject.Info().BatchFields(w.Batch)
	if hint != "" {
		fields["hint"] = hint
	}
	return fields
}

// Resume continues the wait of an earlier delivery of the event, if there was one.
func (w *Watch) Resume() {
	if !w.Outages.Holds.hasEvents.Load() || w.IsParkedRetry {
		return
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.held == nil {
		info := w.Subject.Info()
		w.held = w.Outages.Holds.rejoin(holdKey{nameOf(info), info.EventID})
	}
}

// Retrying gives a held message the error of its handler, so that it does not blame an outage that is over.
func (w *Watch) Retrying(err error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.Outages.Holds.note(w.held, aRetry, err)
}

// Returning lets a redelivery continue the wait. A short ack deadline may end each single delivery before its wait is noticed.
func (w *Watch) Returning(err error) {
	if w.IsParkedRetry {
		return
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.ending = returned; w.reason == "" {
		w.hold(aRedelivery, err)
	}
}

// StopPublishing is [Watch.StopWaiting] after the last answer of a publisher.
func (w *Watch) StopPublishing(err error) {
	w.mu.Lock()
	if w.ending = published; err != nil && !w.IsParkedRetry {
		w.ending = returned
		w.hold(fault.APublisher, err)
	}
	w.mu.Unlock()
	w.StopWaiting()
}

// StopWaiting takes the message out of its outage.
func (w *Watch) StopWaiting() {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.held != nil {
		w.Outages.Holds.leave(w.held, w.ending)
		w.held = nil
	}
	if w.reason != "" {
		w.Outages.Leave(w.reason)
		w.reason = ""
	}
}

// IsWaiting reports whether an outage counts the message.
func (w *Watch) IsWaiting() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.reason != ""
}
