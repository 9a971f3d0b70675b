package event

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"strings"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/canonical"
	"github.com/watermill-idempotency/idempotency/internal/fault"
)

// keepIDsAdvice names a key function that returns the same IDs as [DefaultKey].
const keepIDsAdvice = "if the UUID identifies the event, or this handler has processed such events before, " +
	`use WithKey(FirstKey(MetadataKey("event_id"), UUIDKey)) instead (see docs/guides/keys.md#messages-with-two-ids)`

// CheckOwnID returns an error if the key function has passed over an ID that msg states, so that a
// resent copy would be processed twice.
//
// We can't just use that ID. Claims and other instances may go by the UUID, and a relay may have
// copied the ID onto distinct messages, so only the user can choose. Call CheckOwnID only for an
// event that has no claim: if a processed event were refused, a replay with another key would
// repeat it.
func (r *Reader) CheckOwnID(msg *message.Message) error {
	if !r.IsDefaultKey {
		return r.checkBOM(msg)
	}
	if msg.Metadata[IDMetadata] != "" {
		return nil
	}

	description, fix := findOwnID(msg)
	if description == "" {
		return nil
	}
	return fmt.Errorf("%w: using the UUID although the message has %s would let a resent copy through; %s; %s",
		fault.ErrInvalidKey, description, fix, keepIDsAdvice)
}

// findOwnID describes an ID in msg that differs from its UUID, and how to deduplicate on that ID.
// Both results are empty if there's none.
func findOwnID(msg *message.Message) (description, fix string) {
	const useCloudEventKey = "use WithKey(CloudEventKey)"

	name, matchesUUID := findIDMetadata(msg)
	if matchesUUID {
		return "", ""
	}

	if name != "" {
		description = fmt.Sprintf("metadata %.64q", name)
		if _, err := CloudEventKey(msg); err == nil {
			return description, useCloudEventKey
		}
		return description, fmt.Sprintf("use WithKey(MetadataKey(%.64q))", name)
	}

	if hasDistinctCloudEventID(msg) {
		return "a CloudEvents ID", useCloudEventKey
	}
	if hasDistinctSNSID(msg) {
		return "an ID in its SNS envelope", "turn on RawMessageDelivery for the SNS subscription, " +
			"or use WithKey with a function that reads the envelope"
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
	if bytes.Contains(msg.Payload, []byte(`"`+msg.UUID+`"`)) {
		return false
	}

	id, err := CloudEventKey(msg)
	return err == nil && !strings.HasSuffix(id, " "+msg.UUID)
}

// hasDistinctSNSID reports whether the payload is the envelope that Amazon SNS wraps a message in,
// and the UUID wasn't taken from it. SQS then makes up a UUID for each copy.
func hasDistinctSNSID(msg *message.Message) bool {
	if !bytes.Contains(msg.Payload, []byte(`TopicArn"`)) {
		return false
	}

	var envelope struct {
		Type       string                            `json:"Type"`
		TopicARN   string                            `json:"TopicArn"`
		MessageID  string                            `json:"MessageId"`
		Attributes map[string]struct{ Value string } `json:"MessageAttributes"`
	}

	// The error is ignored, because a field that can't be decoded just stays empty.
	_ = json.Unmarshal(msg.Payload, &envelope)
	if envelope.Type != "Notification" || envelope.TopicARN == "" || envelope.MessageID == "" {
		return false
	}

	eventID := envelope.Attributes[IDMetadata].Value
	return msg.UUID != cmp.Or(eventID, envelope.MessageID) &&
		msg.UUID != cmp.Or(eventID, envelope.Attributes[uuidMetadata].Value)
}
