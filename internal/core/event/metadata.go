package event

import (
	"bytes"
	"slices"
	"strings"

	"github.com/ThreeDotsLabs/watermill/message"
)

// IDMetadata is the metadata key that holds the event ID by default.
const IDMetadata = "event_id"

// uuidMetadata is the header in which Watermill's marshalers send a message's UUID.
const uuidMetadata = "_watermill_message_uuid"

// maxNameLength is the size of a buffer that keeps [normalizeName] from allocating for typical
// names.
const maxNameLength = 64

// These are the metadata keys that can hold each attribute of an event, in order of precedence.
var (
	cloudEventIDMetadata = cloudEventMetadata("id")
	sourceMetadata       = cloudEventMetadata("source")
	subjectMetadata      = cloudEventMetadata("subject")

	// Watermill's CQRS marshalers store the event type in "name".
	typeMetadata = append(cloudEventMetadata("type"), "name")
)

// IsIdentityMetadata reports whether a metadata entry is known to hold the event ID or a part of it.
// A service's own key function may read any other.
func IsIdentityMetadata(name string) bool {
	return isIDName(name) || name == uuidMetadata || slices.Contains(sourceMetadata, name)
}

// IsGuardMetadata reports whether a metadata entry keeps a copy of an event from being silently
// skipped or applied again.
func IsGuardMetadata(name string) bool {
	return name == republishedMetadata || name == failedHandlerMetadata || name == failedTopicMetadata
}

// cloudEventMetadata returns the metadata keys that the CloudEvents protocol bindings use for an
// attribute.
func cloudEventMetadata(attribute string) []string {
	capitalized := strings.ToUpper(attribute[:1]) + attribute[1:]
	return []string{
		"ce_" + attribute,          // Kafka
		"cloudEvents:" + attribute, // AMQP
		"cloudEvents_" + attribute, // AMQP, in the binding's other version
		"ce-" + attribute,          // HTTP
		"Ce-" + capitalized,        // HTTP, as canonicalized by net/http
	}
}

// normalizeName appends a metadata name to buffer in lowercase, without separators or a leading X.
func normalizeName(buffer []byte, name string) []byte {
	for _, c := range []byte(name) {
		if c == '-' || c == '_' || c == '.' || c == ':' {
			continue
		}
		if 'A' <= c && c <= 'Z' {
			c += 'a' - 'A'
		}
		buffer = append(buffer, c)
	}
	return bytes.TrimPrefix(buffer, []byte("x"))
}

// hasMetadata reports whether msg has any of the metadata keys, even with an empty value.
func hasMetadata(msg *message.Message, keys ...string) bool {
	for _, key := range keys {
		if _, ok := msg.Metadata[key]; ok {
			return true
		}
	}
	return false
}

// firstMetadata returns the value of the first of the metadata keys that msg has, or "" if it has
// none.
func firstMetadata(msg *message.Message, keys []string) string {
	for _, key := range keys {
		if value, ok := msg.Metadata[key]; ok {
			return value
		}
	}
	return ""
}
