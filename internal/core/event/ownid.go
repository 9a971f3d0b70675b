package event

import (
	"fmt"
	"strings"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/canonical"
	"github.com/watermill-idempotency/idempotency/internal/fault"
)

// useDefaultIDs names a key function that returns the same IDs as [DefaultKey].
const useDefaultIDs = `use WithKey(FirstKey(MetadataKey("event_id"), UUIDKey))`

// CheckOwnID returns an error if the key function has passed over an ID that msg states, so that a
// resent copy would be processed twice.
//
// We can't just use that ID. Claims and other instances may go by the UUID, and a relay may have
// copied the ID onto distinct messages, so only the user can choose. Call CheckOwnID only for an
// event that has no claim: if a processed event were refused, a replay with another key would
// repeat it. The message's fingerprint only saves work, and may be nil.
func (r *Reader) CheckOwnID(msg *message.Message, fingerprint []byte) error {
	if !r.IsDefaultKey {
		return r.checkBOM(msg)
	}
	if msg.Metadata[IDMetadata] != "" {
		return nil
	}

	description, advice := findOwnID(msg, fingerprint)
	if description == "" {
		return nil
	}
	return fmt.Errorf("%w: using the UUID although the message has %s could let a resent copy through; %s "+
		"(see docs/guides/keys.md#messages-with-two-ids)", fault.ErrInvalidKey, description, advice)
}

// findOwnID describes an ID in msg that differs from its UUID, and how to choose between the two.
// Both results are empty if there's none.
func findOwnID(msg *message.Message, fingerprint []byte) (description, advice string) {
	const (
		useCloudEventKey = "use WithKey(CloudEventKey)"
		orKeepUUID       = "; if a resent event keeps its UUID, or this handler has processed such events before, " +
			useDefaultIDs + " instead"
	)

	name, matchesUUID := findIDMetadata(msg)
	if matchesUUID {
		return "", ""
	}

	if name != "" {
		description = fmt.Sprintf("metadata %.64q", name)
		if _, err := CloudEventKey(msg); err == nil {
			return description, useCloudEventKey + orKeepUUID
		}

		// Only the name suggests an event ID. Deduplicating on a concert's ID would skip its tickets.
		return description, fmt.Sprintf("if different messages can share that value, such as a concert's ID, "+
			"or this handler has processed such events before, %s; "+
			"if only copies of one message share it, use WithKey(MetadataKey(%.64q))", useDefaultIDs, name)
	}

	if hasDistinctCloudEventID(msg) {
		return "a CloudEvents ID", useCloudEventKey + orKeepUUID
	}

	// An envelope's fingerprint has a second digest, so most payloads don't have to be searched.
	if hasOneDigest(fingerprint) {
		return "", ""
	}
	if e := findEnvelope(msg.Payload); e != nil && !e.hasUUID(msg) {
		return "an ID in its " + e.name + " envelope", e.fix + orKeepUUID
	}
	return "", ""
}

// findIDMetadata returns the name of a metadata entry that appears to hold an event ID, or "" if
// there's none. It prefers an entry that matches the message's UUID, and otherwise picks the name
// that sorts first.
func findIDMetadata(msg *message.Message) (found string, matchesUUID bool) {
	for name, value := range msg.Metadata {
		if !isIDName(name) || isPlaceholder(value) {
			continue
		}
		if strings.EqualFold(strings.Trim(value, `"`), msg.UUID) {
			return name, true
		}
		if found == "" || name < found {
			found = name
		}
	}
	return found, false
}

// isIDName reports whether producers commonly use a metadata name for the event ID, ignoring case
// and separators.
//
// Names such as Idempotency-Key and Message-Id are deliberately excluded, because a service may
// legitimately copy them from one request or email to several events.
func isIDName(name string) bool {
	var buffer [maxNameLength]byte

	switch string(normalizeName(buffer[:0], name)) {
	case "eventid", "eventuuid", "ceid", "cloudeventsid":
		return true
	default:
		return false
	}
}

// hasDistinctCloudEventID reports whether the payload is a structured CloudEvent whose ID is
// unrelated to the message's UUID. It does the cheap checks first, because parsing every payload
// would slow down correctly configured services.
func hasDistinctCloudEventID(msg *message.Message) bool {
	if !canonical.MayBeCloudEvent(msg.Payload) {
		return false
	}

	// If the UUID is part of the event, a resent copy will have the same UUID.
	if containsString(msg.Payload, msg.UUID) {
		return false
	}

	id, err := CloudEventKey(msg)
	return err == nil && !strings.HasSuffix(id, " "+msg.UUID)
}
