package parking

import (
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// State is a string that describes what a parked event is waiting for.
type State = parked.State

const (
	// Retrying means the event is waiting for its next retry.
	Retrying State = parked.Retrying

	// Unavailable means the event is waiting for another service to recover.
	Unavailable State = parked.Unavailable

	// Stuck means the event won't be retried automatically. It stays parked until you retry or
	// discard it.
	//
	// A message is stuck immediately if it can't be decoded, has a missing or reused event ID, or
	// is older than idempotency.WithReplayHorizon allows. Such a message doesn't block later
	// ones. A retry doesn't run the subscriber's unmarshaler again, so if a message couldn't be
	// decoded, republish it and discard the parked copy.
	Stuck State = parked.Stuck

	// Behind means the event is waiting for an earlier event with the same ordering key.
	Behind State = parked.Behind
)

// Stats summarizes one handler's parked events. All times in this package come from the database's
// clock.
type Stats struct {
	// Name is the handler's subscriber ID, or its name in a [Lot].
	Name string

	Events int64
	Bytes  int64

	// Retrying, Unavailable, Stuck and Behind count the events in each [State].
	Retrying    int64
	Unavailable int64
	Stuck       int64
	Behind      int64

	// Oldest is when the oldest event was parked, and OldestStuck is when the oldest [Stuck] event
	// was parked. Each is zero if there's no such event.
	Oldest      time.Time
	OldestStuck time.Time

	// ServedAt is the time of the handler's last heartbeat. Running instances write one every 10
	// seconds.
	ServedAt time.Time

	// IsServed reports whether ServedAt is within the last minute.
	IsServed bool

	// IsFull reports whether a limit prevented a message from being parked in the last minute; it
	// resets when you discard an event or the last parked event succeeds.
	IsFull bool
}

// Group is a set of one handler's parked events that failed in the same way and have the same
// [State]. Errors count as the same if they differ only in IDs and numbers, or if they name the
// same unavailable service. Events that are [Behind] another event don't belong to any group.
type Group struct {
	// Name identifies the handler, as in [Stats], and ID identifies the kind of error.
	Name string
	ID   string

	// Token selects only the events counted here, so a retry or discard won't affect events that
	// join the group later. ID and Token are safe to use in URLs and shell commands.
	Token string

	// Error is the oldest event's error. It's empty if the events never failed themselves, but were
	// waiting behind other events and are now due.
	Error string

	// First is the oldest event's [Event.ID].
	First int64

	// Events is the size of the group, including the events counted in Unavailable and Stuck.
	Events      int64
	Unavailable int64
	Stuck       int64

	// Behind is the number of other events waiting for the group's events.
	Behind int64

	// Oldest is when the oldest event was parked.
	Oldest time.Time
}

// Query filters the results of [Table.List]. An event must match every nonzero field.
type Query struct {
	ID int64

	// Name identifies the handler, as in [Stats].
	Name string

	// Group is a [Group.ID].
	Group string

	EventID      string
	SubscriberID string

	// Search matches a substring of the event ID, ordering key, error, name or subscriber ID, or a
	// whole [Group.ID]. It's case-sensitive.
	Search string

	// SameKeyAs selects the event with this [Event.ID], along with the events queued under the same
	// ordering key, in the order in which they'll run.
	SameKeyAs int64

	// After selects events with a greater [Event.ID]. Use it for pagination. With SameKeyAs, it
	// selects the events that are waiting behind that event instead.
	After int64

	// Limit is the maximum number of results. It defaults to 100 and is capped at 1,000.
	Limit int
}

// Event describes a parked event. Its strings can contain arbitrary bytes and are truncated to
// 4,096 bytes.
type Event struct {
	// ID identifies the event's row in the parking table. Don't confuse it with EventID.
	ID int64

	// Name identifies the handler, as in [Stats].
	Name string

	SubscriberID string

	// EventID is empty if the message has no valid event ID.
	EventID string

	Topic string

	// Key is the ordering key.
	Key string

	State State

	// IsRunning reports whether an instance is retrying the event right now.
	IsRunning bool

	// IsAside reports whether the event has been set aside so that it doesn't block its ordering
	// key, as happens when an event ID is reused.
	IsAside bool

	// Error is the most recent error, and Group is the [Group.ID] for that error.
	Error string
	Group string

	// Attempts counts the failed attempts.
	Attempts int

	// Behind is the number of events waiting for this one, and is set only on the first event of an
	// ordering key.
	Behind int64

	// Bytes is the message's stored size.
	Bytes int64

	ParkedAt time.Time

	// FailedAt is zero if the event has no error.
	FailedAt time.Time

	// DueAt is zero if the event is [Stuck] or [Behind].
	DueAt time.Time
}

// Content is a parked event's stored message.
type Content struct {
	UUID     string
	Metadata message.Metadata
	Payload  []byte

	// PayloadBytes is the size of the payload before truncation.
	PayloadBytes int64

	// IsCut reports whether any part of the message was truncated.
	IsCut bool

	// Correction is the corrected payload, which the handler receives instead of Payload. It's nil
	// unless someone has corrected the event. A correction of Metadata replaces the original entries.
	Correction []byte `json:",omitempty"`

	// Position is the message's location in Kafka, such as "topic orders, partition 3, offset 17".
	// It's empty for other brokers.
	Position string `json:",omitempty"`
}
