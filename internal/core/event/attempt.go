package event

import (
	"context"
	"slices"
	"time"

	"github.com/ThreeDotsLabs/watermill"
)

// Info identifies an attempt to process an event. It's passed by value, so code that observes a
// delivery can't modify it.
type Info struct {
	Key
	Handler string
	Topic   string
	Attempt int
}

// Fields returns the log fields that identify the attempt.
func (i Info) Fields() watermill.LogFields {
	return watermill.LogFields{
		"handler":    i.Handler,
		"topic":      i.Topic,
		"subscriber": i.SubscriberID,
		"event_id":   i.EventID,
		"attempt":    i.Attempt,
	}
}

// BatchFields is like [Info.Fields], but lists all the event IDs if several events share the
// transaction. If a log line named only the first event of a batch, an operator might skip the
// wrong one.
func (i Info) BatchFields(eventIDs []string) watermill.LogFields {
	fields := i.Fields()
	if len(eventIDs) > 1 {
		delete(fields, "event_id")
		fields["event_ids"] = slices.Clone(eventIDs)
	}
	return fields
}

// Listener receives the result of each attempt. It returns nothing, so it can't change what happens
// to the message.
type Listener func(ctx context.Context, r Result)

// Result describes a finished attempt. See the root package's Result for the fields that aren't
// documented here.
type Result struct {
	Info
	OrderingKey string
	Outcome     Outcome
	Err         error
	Produced    int
	BatchSize   int
	Took        Durations
	ReceivedAt  time.Time
	ClaimedAt   time.Time
	IsDeadlock  bool
	IsParked    bool

	// IsFailureHandled reports whether a failed event has a claim all the same, because its
	// OnFinalFailure callbacks have committed.
	IsFailureHandled bool

	// IsParkedRetry reports whether the attempt retried a parked event, rather than a message from
	// the broker.
	IsParkedRetry bool

	// IsNested reports whether the handler was called by another running handler, which is still
	// holding a database connection.
	IsNested bool

	// MayExit reports whether the process might exit without waiting for background work that a
	// listener has started. It's nil unless the event has failed.
	MayExit func() bool
}

// Outcome says how an attempt ended. Its values must match those of the root package's Outcome.
type Outcome uint8

// The outcomes are documented in the root package.
const (
	Processed Outcome = iota + 1
	Duplicate
	Retried
	Returned
	Failed
	Refused
	Conflict
)

// Durations records how long each phase of an attempt took.
type Durations struct {
	Claim   time.Duration
	Handler time.Duration
	Commit  time.Duration
}

// Writes describes what a handler did with its transaction during an attempt.
type Writes uint8

const (
	// NoKnownWrite means that the handler only read, or that the store can't tell.
	NoKnownWrite Writes = iota

	// NoStatement means that the handler didn't execute any statements.
	NoStatement

	// HasWritten means that the handler executed a statement that writes.
	HasWritten
)
