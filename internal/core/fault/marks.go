package fault

import (
	"errors"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/core/limits"
)

// Unavailable marks err as an outage of another service, which has asked for wait.
func Unavailable(err error, wait time.Duration) error {
	if err == nil {
		return nil
	}
	return &markedError{error: err, mark: ErrUnavailable, wait: min(max(wait, 0), limits.MaxRetryAfter)}
}

// Permanent marks err as one that no retry can help.
func Permanent(err error) error {
	if err == nil {
		return nil
	}
	return &markedError{error: err, mark: ErrPermanent}
}

var errRefused = errors.New("refused")

// Refusal returns a new error for a message that can never succeed.
func Refusal(text string) error { return &markedError{error: errors.New(text), mark: errRefused} }

var refusals = []error{ErrMissingKey, ErrInvalidKey, ErrShardKey, ErrConflict, ErrTooOld, ErrUnpublishable, ErrUncertain, errRefused}

// IsRefusal reports whether err says that the message can never succeed.
func IsRefusal(err error) bool {
	for _, refusal := range refusals {
		if errors.Is(err, refusal) {
			return true
		}
	}
	return false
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

// IsUnavailable reports whether the event only has to wait for another service.
func IsUnavailable(err error) bool {
	return errors.Is(err, ErrUnavailable) && !errors.Is(err, ErrPermanent) && !IsRefusal(err)
}

// RetryAfter returns the longest wait that err asks for, because the event needs all of its services.
//
//nolint:errorlint // errors.As would stop at the first mark.
func RetryAfter(err error) (wait time.Duration) {
	switch err := err.(type) {
	case *markedError:
		return max(err.wait, RetryAfter(err.error))
	case interface{ Unwrap() error }:
		return RetryAfter(err.Unwrap())
	case interface{ Unwrap() []error }:
		for _, part := range err.Unwrap() {
			wait = max(wait, RetryAfter(part))
		}
	}
	return wait
}
