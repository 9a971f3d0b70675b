// Package event identifies the event that a message carries. A [Reader] extracts the event ID,
// computes the fingerprint and checks the event's age. The other internal packages use the types
// defined here to describe the event's claim and each attempt to process it.
//
// Event IDs and fingerprints are stored in users' databases, so the way they're computed must stay
// compatible with earlier releases. Otherwise, a redelivery after an upgrade would be processed
// twice or rejected as a conflict.
package event

import (
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
)

// DiscardedPrefix is prepended to a claim's topic when an operator discards or skips the event.
// Older releases don't recognize the prefix, and simply display it as part of the topic.
const DiscardedPrefix = "(discarded) "

// Key identifies a claim. It must stay convertible to the root package's Key.
type Key struct {
	SubscriberID string
	EventID      string
}

// String formats the key for logs and errors.
func (k Key) String() string {
	return k.SubscriberID + "/" + k.EventID
}

// Claim is the row that a store inserts to claim an event.
type Claim struct {
	Key
	Topic       string
	Fingerprint []byte
	OrderingKey string
}

// Record is a committed claim.
type Record struct {
	Claim
	ClaimedAt time.Time

	// Produced holds the handler's returned messages that are still stored for publishing.
	Produced []*message.Message
}
