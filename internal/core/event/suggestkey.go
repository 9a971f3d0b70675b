package event

import (
	"bytes"
	"fmt"
	"strings"

	"github.com/ThreeDotsLabs/watermill/message"
)

// SuggestKey looks for an event ID that [DefaultKey] overlooks when it falls back to the message's
// UUID. If the producer resends such an event with a new UUID, it's processed twice.
//
// The results are text for a warning: a description of the ID, and the [KeyFunc] that would use it.
// Both are empty if there's no such ID, or if the UUID has the same value.
func SuggestKey(msg *message.Message) (description, suggestedKey string) {
	if msg.Metadata[IDMetadata] != "" {
		return "", ""
	}

	name, matchesUUID := findIDMetadata(msg)
	if matchesUUID {
		return "", ""
	}

	if name != "" {
		description = fmt.Sprintf("metadata %q", name)
		if _, err := CloudEventKey(msg); err == nil {
			return description, "CloudEventKey"
		}
		return description, fmt.Sprintf("MetadataKey(%q)", name)
	}

	if hasDistinctCloudEventID(msg) {
		return "a CloudEvents ID", "CloudEventKey"
	}
	return "", ""
}

// findIDMetadata returns the name of a metadata entry that appears to hold an event ID, or "" if
// there's none. It prefers an entry that matches the message's UUID, and otherwise picks the name
// that sorts first.
func findIDMetadata(msg *message.Message) (found string, matchesUUID bool) {
	for name, value := range msg.Metadata {
		if value == "" || !isIDName(name) {
			continue
		}
		if strings.EqualFold(value, msg.UUID) {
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
	normalized := make([]byte, 0, 64) // A constant capacity keeps typical names on the stack.
	for _, c := range []byte(name) {
		if c == '-' || c == '_' || c == '.' || c == ':' {
			continue
		}
		if 'A' <= c && c <= 'Z' {
			c += 'a' - 'A'
		}
		normalized = append(normalized, c)
	}

	switch string(normalized) {
	case "eventid", "xeventid", "eventuuid", "xeventuuid", "ceid", "cloudeventsid":
		return true
	default:
		return false
	}
}

// hasDistinctCloudEventID reports whether the payload is a structured CloudEvent whose ID is
// unrelated to the message's UUID. It does the cheap checks first, because parsing every payload
// would slow down correctly configured services.
func hasDistinctCloudEventID(msg *message.Message) bool {
	if !mayBeStructured(msg.Payload) {
		return false
	}

	// If the UUID is part of the event, a resent copy will have the same UUID.
	if bytes.Contains(msg.Payload, []byte(`"`+msg.UUID+`"`)) {
		return false
	}

	id, err := CloudEventKey(msg)
	return err == nil && !strings.HasSuffix(id, " "+msg.UUID)
}
