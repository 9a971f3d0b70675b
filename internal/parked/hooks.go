package parked

import (
	"context"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
)

// HooksKey is the context key of a message's [Hooks].
type HooksKey struct{}

// Hooks lets the middleware park one message. Its methods are listed in the order of their calls.
type Hooks interface {
	// Begin reports whether the ticket belongs to msg, which must be the first to ask. Contexts can reach other handlers.
	Begin(msg *message.Message) bool
	// Retry returns the event as it was leased, or nil if the message comes from the broker.
	Retry() *Leased
	// AwaitPermit waits until an attempt may run. The caller must call done, even after an error.
	AwaitPermit(ctx context.Context, subscriberID string) (done func(), err error)
	// Identify calls [Table.Identify] unless the row of the retry has this event ID.
	Identify(ctx context.Context, eventID string, fingerprint []byte) error
	// Gate returns a new gate for a claim.
	Gate() *Gate
	// Park returns what the event waits for. Without an error, the event is durable and its message may be acked.
	Park(ctx context.Context, v Verdict) (State, error)
	// End says that the middleware returns. isProcessed is true if the event has a committed claim and needs no further attempt.
	End(isProcessed bool)
	// NotPublished says why the router will nack a retry.
	NotPublished(err error)
}

// Verdict is what the middleware has found out about an event that it parks.
type Verdict struct {
	SubscriberID, EventID string
	Fingerprint           []byte

	// State becomes [Stuck] if it is [Retrying] and no retry is left.
	State State
	Err   error
	// IsUnclear says that an outage may have caused the error.
	IsUnclear bool
	// IsAside and DespiteClaim are those of [Failure].
	IsAside, DespiteClaim bool
	// Logger gets Err once the event is parked.
	Logger watermill.LoggerAdapter
}
