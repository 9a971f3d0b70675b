// Package event describes the event in a message: its ID, its content, its age, and the result of each attempt to process it.
package event

import (
	"context"
	"slices"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
)

// Key converts to the root package's Key.
type Key struct{ SubscriberID, EventID string }

// String returns the key as logs and errors show it.
func (k Key) String() string { return k.SubscriberID + "/" + k.EventID }

// Claim is what a store inserts to claim an event.
type Claim struct {
	Key
	Topic       string
	Fingerprint []byte
}

// DiscardedPrefix begins the topic in the claim of an event that a person has discarded or skipped. Older releases show it as it is.
const DiscardedPrefix = "(discarded) "

// Record is a committed claim.
type Record struct {
	Claim
	ClaimedAt time.Time
	Produced  []*message.Message
}

// Info describes an attempt to those who only watch. It is a copy, so they cannot change the delivery.
type Info struct {
	Key
	Handler, Topic string
	Attempt        int
}

// Fields returns the fields of a log line.
func (i Info) Fields() watermill.LogFields {
	return watermill.LogFields{
		"handler": i.Handler, "topic": i.Topic, "subscriber": i.SubscriberID, "event_id": i.EventID, "attempt": i.Attempt,
	}
}

// BatchFields is [Info.Fields] for an event that may share its transaction. If a line named only the first event of a batch, a person
// might skip an innocent one.
func (i Info) BatchFields(eventIDs []string) watermill.LogFields {
	fields := i.Fields()
	if len(eventIDs) > 1 {
		delete(fields, "event_id")
		fields["event_ids"] = slices.Clone(eventIDs)
	}
	return fields
}

// Outcome converts to the root package's Outcome.
type Outcome uint8

// The root package documents the outcomes.
const (
	Processed Outcome = iota + 1
	Duplicate
	Retried
	Returned
	Failed
	Refused
	Conflict
)

// Durations are those of the phases of an attempt.
type Durations struct{ Claim, Handler, Commit time.Duration }

// Result is what became of an attempt.
type Result struct {
	Info
	Outcome               Outcome
	Err                   error
	Produced, BatchSize   int
	Took                  Durations
	ReceivedAt, ClaimedAt time.Time
	IsDeadlock, IsParked  bool
	// IsParkedRetry is false if the message came from the broker.
	IsParkedRetry bool
	// IsNested reports whether a running handler has called this one, and so holds a connection.
	IsNested bool
	// MayExit reports whether the process may end without waiting for background work. It is nil unless the event has failed.
	MayExit func() bool
}

// Listener gets the result of each attempt. It returns nothing, so it cannot change what happens to the message.
type Listener func(ctx context.Context, r Result)

// Writes says how far a handler has used its transaction.
type Writes uint8

const (
	// NoKnownWrite means that the handler has only read, or that the store does not know.
	NoKnownWrite Writes = iota
	// NoStatement means that the handler has sent no statement.
	NoStatement
	// HasWritten means that the handler has sent a statement that writes.
	HasWritten
)
