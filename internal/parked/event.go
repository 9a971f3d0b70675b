package parked

import (
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
)

// State describes what a parked event is waiting for. The values are stored in the database, so
// they must not change.
type State string

const (
	// Retrying means the event is waiting for its next retry.
	Retrying State = "retrying"

	// Unavailable means the event is waiting for another service to recover.
	Unavailable State = "unavailable"

	// Stuck means the event is waiting for an operator to retry or discard it.
	Stuck State = "stuck"

	// Behind means the event is waiting for an earlier event with the same ordering key.
	Behind State = "behind"
)

// Event is a message as the broker delivered it, plus the identity that the middleware found for
// it.
type Event struct {
	// Name is the name that the event is parked under.
	Name string

	// Key is the ordering key, and can contain any bytes. If it's empty, only messages with the
	// same event ID wait for this event.
	Key string

	SubscriberID string

	// EventID is empty if the message has no valid event ID.
	EventID string

	Fingerprint []byte
	Topic       string
	Message     *message.Message

	// Context holds the [Notes], encoded as JSON. They include the values that a retry restores in
	// the message's context.
	Context []byte
}

// Failure describes why an event is parked and when it will be retried.
type Failure struct {
	// State is [Behind] if the [Gate] was closed. If the events ahead have finished since then, the
	// table makes the event due immediately.
	State State

	Error string

	// Service is the name of the unavailable service, if known. When it's set, the event is grouped
	// by Service instead of by Error.
	Service string

	// Delay is the time until the event is due.
	Delay time.Duration

	// Attempts is the number of failed attempts so far.
	Attempts int

	// Failures is the number of those attempts that count toward the retry limit.
	Failures int

	// IsAside sets the event aside, so that later events don't wait for it. One example is a
	// conflict, which is a message that reuses another event's ID. The event stays aside for as
	// long as it's parked.
	IsAside bool

	// DespiteClaim parks the event even if its event ID has a committed claim, as a conflict's
	// does. Once it's set, the event's later failures must set it too.
	DespiteClaim bool
}

// Leased is a parked event that this instance has taken for a retry. Other instances leave the
// event alone until the lease expires.
type Leased struct {
	Event

	// ID identifies the event's row.
	ID int64

	// Group is the ID of the event's error group. See [GroupOf].
	Group string

	// These fields come from the event's latest [Failure].
	Attempts     int
	Failures     int
	IsAside      bool
	DespiteClaim bool

	// IsCorrected reports whether the handler gets [Notes.Correction] as the payload. Package
	// parking sets it when it decodes the notes.
	IsCorrected bool

	// Abandoned is the number of consecutive leases that expired before this one.
	Abandoned int

	// Waited is the time since the event was parked.
	Waited time.Duration

	// DueIn is the time left until the event is due. It's positive only if the event was leased
	// early.
	DueIn time.Duration
}

// suspectAfterAbandoned is the number of consecutive expired leases after which an event is
// suspected of crashing the process.
const suspectAfterAbandoned = 2

// MayCrash reports whether the event is suspected of crashing the process. Such an event should be
// retried alone, or the events running alongside it would be blamed for the next crash too.
func (e Leased) MayCrash() bool {
	return e.Abandoned >= suspectAfterAbandoned
}

// isConflict reports whether the event was set aside because another message had already claimed
// its event ID.
func (e Leased) isConflict() bool {
	return e.IsAside && e.DespiteClaim
}
