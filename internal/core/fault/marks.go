package fault

import (
	"errors"
	"fmt"
	"slices"
	"strings"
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

// UnavailableService marks err as an outage of the named service, and begins its text with the name.
func UnavailableService(name string, err error) error {
	if err == nil || name == "" {
		return Unavailable(err, 0)
	}
	return &markedError{error: fmt.Errorf("%s: %w", name, err), mark: ErrUnavailable, service: name}
}

// Permanent marks err as one that no retry can help.
func Permanent(err error) error {
	if err == nil {
		return nil
	}
	return &markedError{error: err, mark: ErrPermanent}
}

var errHiddenRefusal = errors.New("hidden refusal")

// HiddenRefusal marks the error of a statement whose data the database has refused, and which the handler has hidden. The handler may
// have replied that the command is refused, so the event must not take effect days later. It keeps its immediate retries,
// which cure a lost race, and is then permanent.
func HiddenRefusal(err error) error { return &markedError{error: err, mark: errHiddenRefusal} }

// IsHiddenRefusal reports whether err has the mark of [HiddenRefusal].
func IsHiddenRefusal(err error) bool { return errors.Is(err, errHiddenRefusal) }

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
	mark    error
	wait    time.Duration
	service string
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
func RetryAfter(err error) (wait time.Duration) {
	for _, mark := range marksOf(err) {
		wait = max(wait, mark.wait)
	}
	return wait
}

// Services returns the names of all services that err waits for, or "" if it names none.
func Services(err error) string {
	var names []string
	for _, mark := range marksOf(err) {
		if mark.service != "" {
			names = append(names, mark.service)
		}
	}
	slices.Sort(names)
	return strings.Join(slices.Compact(names), ", ")
}

//nolint:errorlint // errors.As would stop at the first mark.
func marksOf(err error) (marks []*markedError) {
	switch err := err.(type) {
	case *markedError:
		return append(marksOf(err.error), err)
	case interface{ Unwrap() error }:
		return marksOf(err.Unwrap())
	case interface{ Unwrap() []error }:
		for _, part := range err.Unwrap() {
			marks = append(marks, marksOf(part)...)
		}
	}
	return marks
}
