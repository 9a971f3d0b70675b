package idempotency

import (
	"fmt"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/core/calls"
)

// An Outcome is converted to and from event.Outcome by value, and a CallOutcome to and from
// calls.Outcome, so keep the lists in the same order.

// Outcome describes how an attempt to process a message ended.
type Outcome uint8

// Every outcome except [Retried] ends the current delivery.
const (
	// Processed means that the handler succeeded and its transaction committed.
	Processed Outcome = iota + 1

	// Duplicate means that the event had already been processed, so the handler was skipped.
	Duplicate

	// Retried means that the attempt failed and the middleware will try again. It's also reported
	// once when an attempt has been stuck for a minute.
	Retried

	// Returned means that the message went back to the broker. This happens when the router is
	// closing or the message has been held for too long. It's also reported when the handler is
	// paused between attempts.
	//
	// If [Result.IsParked] is set, the event was parked instead, to wait for an earlier event or an
	// [Unavailable] service.
	Returned

	// Failed means that the handler failed. The error is returned to outer middleware, unless the
	// event was parked or its [OnFinalFailure] callback has committed.
	Failed

	// Refused means that the message can never succeed, for example because it has no event ID.
	// Unless the event was parked, the error is returned to outer middleware.
	Refused

	// Conflict means that the message was rejected because it reuses an event ID with different
	// content.
	Conflict
)

// String returns the outcome's metric label, such as "processed".
func (o Outcome) String() string {
	switch o {
	case Processed:
		return "processed"
	case Duplicate:
		return "duplicate"
	case Retried:
		return "retried"
	case Returned:
		return "returned"
	case Failed:
		return "failed"
	case Refused:
		return "refused"
	case Conflict:
		return "conflict"
	}
	return fmt.Sprintf("Outcome(%d)", uint8(o))
}

// Result describes one attempt to process a message. Use [WithObservers] to receive results.
type Result struct {
	Outcome Outcome
	Key     Key
	Handler string
	Topic   string

	// ReceivedAt is when the message arrived from the broker.
	ReceivedAt time.Time

	// Attempt is the attempt's number within the current delivery, starting at 1. It doesn't tell
	// you how often the handler has run: it restarts on each redelivery, and [Call.Once] or a failed
	// batch can rerun a handler within one attempt. Handlers can't read it, so use [OnFinalFailure]
	// to act after the last attempt.
	Attempt int

	// Err is the reason the attempt failed, if it did.
	Err error

	// IsDeadlock reports whether the attempt failed after a database deadlock.
	IsDeadlock bool

	// IsParked reports whether the event was parked, in which case it won't reach a dead-letter
	// queue.
	IsParked bool

	// IsFinalFailure reports whether the event failed for good and its [OnFinalFailure] callback has
	// committed, in which case it won't be retried or reach a dead-letter queue.
	IsFinalFailure bool

	// Produced is the number of returned messages handed to the router for publishing.
	Produced int

	// BatchSize is the number of events in the batch, which all report the same durations. It's 1
	// if a batch handler processed the event alone, and 0 for ordinary handlers.
	BatchSize int

	// ClaimedAt is set for duplicates, and is when the event was originally claimed.
	ClaimedAt time.Time

	// ClaimDuration, HandlerDuration and CommitDuration measure the three phases of the attempt.
	// ClaimDuration includes time spent waiting for a connection or for another delivery of the
	// same event. None of them includes external calls, which each have a [CallResult].
	ClaimDuration   time.Duration
	HandlerDuration time.Duration
	CommitDuration  time.Duration
}

// CallOutcome describes how a run of [Call.Do] or [Call.Find] ended.
type CallOutcome uint8

// After CallFailed or CallTimedOut, the other service may have executed the call.
const (
	// CallSucceeded means that Do or Find returned a response, which may be a rejection such as a
	// declined card.
	CallSucceeded CallOutcome = iota + 1

	// CallFailed means that Do or Find panicked, or returned an error that fits no other outcome.
	CallFailed

	// CallTimedOut means that Do or Find returned an error after [Call.Timeout] had expired, or the
	// error of another timeout, such as that of your HTTP client.
	CallTimedOut

	// CallNotExecuted means that Do returned [ErrNotExecuted] or couldn't connect, so the call is safe
	// to retry.
	CallNotExecuted

	// CallNotFound means that Find returned [ErrUncertain].
	CallNotFound
)

// String returns the outcome's metric label: "succeeded", "failed", "timed_out", "not_executed" or
// "not_found".
func (o CallOutcome) String() string {
	return calls.Outcome(o).String()
}

// CallResult describes one run of [Call.Do] or [Call.Find]. Use [WithCallObservers] to receive
// results.
type CallResult struct {
	// ID has the call's name and operation key. Don't use the key as a metric label, since it's
	// different for each call and may be personal data.
	ID CallID

	// Event identifies the event whose handler asked for the call.
	Event Key

	// IsLookup reports whether it was Find that ran, rather than Do.
	IsLookup bool

	Outcome CallOutcome

	// Err is the error from Do or Find, and is nil if the outcome is [CallSucceeded].
	Err error

	// StartedAt and Duration measure Do or Find, without the database writes before and after it.
	StartedAt time.Time
	Duration  time.Duration
}
