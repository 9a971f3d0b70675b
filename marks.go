package idempotency

import (
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill"
)

// These errors are the marks that a handler can put on its own errors. Use them with errors.Is.
var (
	// ErrUnavailable matches the errors of [Unavailable] and [UnavailableFor].
	ErrUnavailable = errors.New("another service is unavailable")
	// ErrPermanent matches the errors of [Permanent].
	ErrPermanent = errors.New("no retry can help")
)

// Unavailable marks err as an outage of another service, so the event itself is healthy. The middleware rolls back, holds or parks
// the event, and tries again with backoff. The event uses up no retry and never reaches a dead-letter queue, see [WithMaxHold].
//
// The result has the text of err and wraps it. You may wrap or join it further. Unavailable returns nil if err is nil.
func Unavailable(err error) error { return UnavailableFor(err, 0) }

// UnavailableFor is [Unavailable] for a service that has said how long to wait, as in the HTTP header Retry-After. A wait of more
// than an hour counts as an hour. If wait is zero or negative, only the backoff applies.
func UnavailableFor(err error, wait time.Duration) error {
	if err == nil {
		return nil
	}
	return &markedError{error: err, mark: ErrUnavailable, wait: min(max(wait, 0), maxRetryAfter)}
}

// Permanent marks err as one that no retry can help. The middleware rolls back and fails the event at once, so it is parked for a
// person or a dead-letter queue takes it. An error with both marks is permanent.
//
// The result has the text of err and wraps it. You may wrap or join it further. Permanent returns nil if err is nil.
func Permanent(err error) error {
	if err == nil {
		return nil
	}
	return &markedError{error: err, mark: ErrPermanent}
}

type markedError struct {
	error
	mark error
	wait time.Duration
}

// Is lets errors.Is find the mark.
func (e *markedError) Is(target error) bool { return target == e.mark }

// Unwrap returns the error without the mark.
func (e *markedError) Unwrap() error { return e.error }

// isUnavailable reports whether the event only has to wait for another service.
func isUnavailable(err error) bool {
	return errors.Is(err, ErrUnavailable) && !errors.Is(err, ErrPermanent) && !isRefusal(err)
}

// retryAfter returns the longest wait that err asks for, because the event needs all of its services.
//
//nolint:errorlint // errors.As would stop at the first mark.
func retryAfter(err error) (wait time.Duration) {
	switch err := err.(type) {
	case *markedError:
		return max(err.wait, retryAfter(err.error))
	case interface{ Unwrap() error }:
		return retryAfter(err.Unwrap())
	case interface{ Unwrap() []error }:
		for _, part := range err.Unwrap() {
			wait = max(wait, retryAfter(part))
		}
	}
	return wait
}

// isNested reports whether a running handler has called this one and gets its error. An in-memory broker may pass on a handler's
// context too, but then a dead-letter queue would get the error.
func (d *delivery) isNested() bool {
	outer := txContextFrom(d.msg.Context())
	return outer != nil && outer.isRunning() && outer.handler == d.handler && outer.Value(arrivalKey{}) == d.msg.Context().Value(arrivalKey{})
}

// finalError returns the error that an outer Retry gets again without another attempt, or nil.
func (d *delivery) finalError() error {
	if d.arrival.permanent != nil {
		// Outer middleware may split a message into several events.
		if id, _, _ := d.m.storedID(d.msg); id == d.arrival.permanentID {
			return d.arrival.permanent
		}
	}
	return d.arrival.halfDone
}

// failureSeries counts the events of a handler that have failed with unmarked errors since its last success.
type failureSeries struct {
	// eventIDs keeps redeliveries from counting.
	eventIDs sync.Map
	length   atomic.Int32
}

// suggestMarks logs once for each long series of failures, because that is how an unmarked outage looks.
func (d *delivery) suggestMarks(outcome Outcome, err error) {
	if d.registration == nil {
		return
	}
	switch s := &d.registration.failures; {
	case outcome == Processed && s.length.Load() > 0:
		s.eventIDs.Clear()
		s.length.Store(0)
	case outcome == Failed && s.length.Load() < manyFailures && !errors.Is(err, ErrPermanent):
		if _, isKnown := s.eventIDs.LoadOrStore(d.claim.EventID, nil); !isKnown && s.length.Add(1) == manyFailures {
			d.m.logger.Error("idempotency: many events fail in a row; return idempotency.Unavailable(err) if another service is down, "+
				"or idempotency.Permanent(err) if no retry can help", nil, watermill.LogFields{"handler": d.handler, "subscriber": d.claim.SubscriberID})
		}
	}
}
