package event

import (
	"strings"

	"github.com/ThreeDotsLabs/watermill/message"
)

// IDMetadata is the metadata key that holds the event ID by default.
const IDMetadata = "event_id"

// These are the metadata keys that can hold each attribute of an event, in order of precedence.
var (
	cloudEventIDMetadata = cloudEventMetadata("id")
	sourceMetadata       = cloudEventMetadata("source")
	subjectMetadata      = cloudEventMetadata("subject")

	// Watermill's CQRS marshalers store the event type in "name".
	typeMetadata = append(cloudEventMetadata("type"), "name")
)

// decodeErrorMetadata lists the metadata keys that subscribers use to report why they couldn't
// decode a message.
var decodeErrorMetadata = []string{"idempotency_unreadable", "kafka_unreadable"}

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
