package event

import (
	"crypto/sha256"
	"encoding/hex"

	"github.com/ThreeDotsLabs/watermill/message"
)

// republishedMetadata marks a message that a handler published with its own event ID and topic name.
//
// That's a mistake if the message returns to the handler, but correct in a relay to another broker,
// and a publisher doesn't reveal which it is. Remembering the event ID wouldn't do, because the copy
// may reach another instance, and a relay gets ordinary duplicates too.
const republishedMetadata = "idempotency_republished"

// MarkRepublished records in metadata that the handler of key published the message.
func MarkRepublished(metadata message.Metadata, key Key) {
	metadata.Set(republishedMetadata, republishedMark(key))
}

// IsRepublished reports whether [MarkRepublished] marked metadata for the same key.
func IsRepublished(metadata message.Metadata, key Key) bool {
	mark := metadata.Get(republishedMetadata)
	return mark != "" && mark == republishedMark(key)
}

// republishedMark is a hash, so that any broker accepts it as a header whatever the IDs contain.
func republishedMark(key Key) string {
	hash := sha256.Sum256([]byte(key.SubscriberID + "\x00" + key.EventID))
	return hex.EncodeToString(hash[:8])
}
