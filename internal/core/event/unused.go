package event

import (
	"bytes"
	"fmt"
	"strings"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/canonical"
)

// BOMChangesID reports whether a structured CloudEvent would have another ID without its byte order mark, as with [FirstKey].
func (r *Reader) BOMChangesID(msg *message.Message, plainID string) bool {
	if !hasBOM(msg) || !mayBeStructured(msg.Payload) {
		return false
	}
	plain := msg.Copy()
	plain.SetContext(msg.Context())
	plain.Payload = canonical.TrimStart(plain.Payload)
	id, err := eventID(r.Key, plain)
	return err == nil && id != plainID
}

// UnusedID describes an event ID that the default key does not take, and the [KeyFunc] for it. It finds none if the UUID is
// such an ID.
func UnusedID(msg *message.Message) (found, key string) {
	if msg.Metadata[IDMetadata] != "" {
		return "", ""
	}
	var first string
	for name, value := range msg.Metadata {
		switch {
		case value == "" || !isIDName(name):
		case strings.EqualFold(value, msg.UUID):
			return "", ""
		case first == "" || name < first:
			first = name
		}
	}
	if first == "" {
		// Parsing every payload would slow down healthy events. If a CloudEvent contains the UUID, its repeats keep that UUID.
		if mayBeStructured(msg.Payload) && !bytes.Contains(msg.Payload, []byte(`"`+msg.UUID+`"`)) {
			if id, err := CloudEventKey(msg); err == nil && !strings.HasSuffix(id, " "+msg.UUID) {
				return "a CloudEvents ID", "CloudEventKey"
			}
		}
		return "", ""
	}
	found = fmt.Sprintf("metadata %q", first)
	if _, err := CloudEventKey(msg); err == nil {
		return found, "CloudEventKey"
	}
	return found, fmt.Sprintf("MetadataKey(%q)", first)
}

// isIDName reports whether producers use the name for an event's ID, in any case and with any separators. Names such as
// Idempotency-Key and Message-Id do not count, because correct services copy them from one request or mail onto several events.
func isIDName(name string) bool {
	letters := make([]byte, 0, 64)
	for _, c := range []byte(name) {
		switch {
		case 'A' <= c && c <= 'Z':
			letters = append(letters, c-'A'+'a')
		case c != '-' && c != '_' && c != '.' && c != ':':
			letters = append(letters, c)
		}
	}
	switch string(letters) {
	case "eventid", "xeventid", "eventuuid", "xeventuuid", "ceid", "cloudeventsid":
		return true
	}
	return false
}
