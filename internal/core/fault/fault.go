// Package fault has the words for trouble that all parts of the middleware share: errors, their marks, and who is to blame.
package fault

import (
	"errors"
	"fmt"
	"runtime/debug"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/core/limits"
)

// Kind says who caused an error. The first three have the values of the root package's Fault.
type Kind uint8

// A store reports one of these.
const (
	Handler Kind = iota
	Database
	Unclear
)

// The middleware finds these without the store.
const (
	// Message means that the message can never succeed.
	Message Kind = iota + 100
	// Setup means that no message can succeed until somebody changes the program or the database.
	Setup
	// Service means that the handler needs a service that is down.
	Service
)

// Reason is what a message waits for. Its text completes a log line.
type Reason string

// A message may be held for these reasons.
const (
	AnotherSystem Reason = "the database or another service"
	AService      Reason = "an unavailable service"
	CorrectSetup  Reason = "a correct setup"
	APublisher    Reason = "a publisher"
	RoomToPark    Reason = "room to park more events"
)

// The root package exports and documents these errors.
var (
	ErrMissingKey    = errors.New("event ID is missing")
	ErrInvalidKey    = errors.New("event ID is invalid")
	ErrShardKey      = errors.New("shard key is missing or invalid")
	ErrTooOld        = errors.New("event is older than the replay horizon")
	ErrUnpublishable = errors.New("produced messages cannot be published")
	ErrSetup         = errors.New("wrong setup")
	ErrNoTx          = errors.New("no transaction in context")
	ErrTxEnded       = errors.New("transaction has ended")
	ErrRolledBack    = errors.New("transaction was rolled back")
	ErrUnavailable   = errors.New("another service is unavailable")
	ErrPermanent     = errors.New("no retry can help")
	ErrNotExecuted   = errors.New("the call was not executed")
)

// ErrRepeated is the cause of a rollback that keeps the writes of a failed run from being committed with those of the next one.
var ErrRepeated = errors.New("the handler failed and ran again in one transaction; use Install, or put middleware.Retry outside of this middleware")

// ErrSharedName means that a parked event came back to another subscriber.
var ErrSharedName = errors.New("a handler with another subscriber ID got its parked event; give each handler its own name in parking.Lot, or restore the old subscriber ID")

// ErrCorrected sends a retry back to the table. If the event is still there, it is taken again with its new payload.
var ErrCorrected = errors.New("the event was corrected or removed since this retry began")

// shortError is an error with a long text.
type shortError struct{ error }

// Shorten limits the text of err to [limits.MaxErrorText]. It returns other errors unchanged, because outer middleware may compare them.
func Shorten(err error) error {
	if len(err.Error()) <= limits.MaxErrorText {
		return err
	}
	return shortError{err}
}

// Error implements error.
func (e shortError) Error() string {
	const gap = " ... (the log has the whole text) ... "
	// The end of the text stays, because it has the innermost cause.
	text, end := e.error.Error(), limits.MaxErrorText/4
	return strings.ToValidUTF8(text[:limits.MaxErrorText-end-len(gap)]+gap+text[len(text)-end:], "")
}

// Unwrap returns the whole error.
func (e shortError) Unwrap() error { return e.error }

// Guard turns a panic of fn into an error.
func Guard(fn func() error) (err error) {
	defer func() {
		if r := recover(); r != nil {
			err = fmt.Errorf("panic: %v\n%s", r, debug.Stack())
		}
	}()
	return fn()
}
