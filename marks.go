package idempotency

import (
	"errors"
	"time"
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
