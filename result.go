package idempotency

import (
	"fmt"
	"time"
)

// Outcomes are converted to and from event.Outcome by value, so keep both lists in the same order.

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
	// same event.
	ClaimDuration   time.Duration
	HandlerDuration time.Duration
	CommitDuration  time.Duration
}
