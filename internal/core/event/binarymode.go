package event

import (
	"bytes"
	"encoding/base64"
	"encoding/json"
	"slices"
	"strings"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/canonical"
)

// standardAttributes lists the attributes defined by the core CloudEvents specification. Any other
// attribute is an extension.
var standardAttributes = []string{
	"specversion", "id", "source", "type", "subject", "time", "datacontenttype", "dataschema",
}

// toBinaryMode converts a CloudEvent from structured mode (a JSON envelope) to binary mode
// (attributes in the metadata), so that copies of an event can be compared whichever mode they
// arrive in. It reads payload, a normalized form of msg.Payload, and returns false unless that's a
// well-formed structured CloudEvent.
//
// The result has only the event's type, source, subject and canonical data. The other attributes
// are dropped because producers and brokers may regenerate them when they resend the event.
func toBinaryMode(msg *message.Message, payload []byte) (*message.Message, bool) {
	if !mayBeStructured(payload) {
		return nil, false
	}
	members, err := canonical.Members(payload)
	if err != nil {
		return nil, false
	}

	event := structuredEvent(members)
	if !event.hasContentInData() || !event.matchesMetadata(msg) {
		return nil, false
	}

	data, ok := event.data()
	if !ok {
		return nil, false
	}
	metadata, ok := event.binaryMetadata()
	if !ok {
		return nil, false
	}
	return &message.Message{Metadata: metadata, Payload: canonical.JSON(data)}, true
}

// structuredEvent holds the members of a JSON object that may be a CloudEvent in structured mode.
type structuredEvent map[string]json.RawMessage

// hasContentInData reports whether e is a CloudEvent whose extensions can safely be ignored. They
// can't be if the event has no data, because an extension such as dataref may then be its real
// content.
func (e structuredEvent) hasContentInData() bool {
	if !hasValue(e["specversion"]) || !hasValue(e["id"]) {
		return false
	}
	if hasValue(e["data"]) || hasValue(e["data_base64"]) {
		return true
	}

	for name, raw := range e {
		isExtension := !slices.Contains(standardAttributes, name)
		if isExtension && hasValue(raw) {
			return false
		}
	}
	return true
}

// matchesMetadata reports whether the message's metadata either has no CloudEvents ID or repeats
// e's ID and source. If the metadata identifies a different event, the message is already in binary
// mode and e is merely that event's data.
func (e structuredEvent) matchesMetadata(msg *message.Message) bool {
	metadataID := firstMetadata(msg, cloudEventIDMetadata)
	if metadataID == "" {
		return true
	}

	id, ok := e.stringMember("id")
	if !ok || id != metadataID {
		return false
	}
	source, ok := e.stringMember("source")
	return ok && source == firstMetadata(msg, sourceMetadata)
}

// data returns the payload that the event would have in binary mode, or false if the data is
// malformed.
func (e structuredEvent) data() ([]byte, bool) {
	contentType, ok := e.stringMember("datacontenttype")
	if !ok {
		return nil, false
	}
	encoded, ok := e.stringMember("data_base64")
	if !ok {
		return nil, false
	}
	raw := e["data"]

	if encoded != "" {
		if hasValue(raw) {
			return nil, false // An event can't have both kinds of data.
		}
		decoded, err := base64.StdEncoding.DecodeString(encoded)
		return decoded, err == nil
	}

	// Data in a text format other than JSON, such as XML, is embedded as a JSON string.
	isJSON := contentType == "" || strings.Contains(strings.ToLower(contentType), "json")
	if !isJSON && bytes.HasPrefix(raw, []byte(`"`)) {
		text, ok := e.stringMember("data")
		return []byte(text), ok
	}

	return raw, true
}

// binaryMetadata returns the event's type, source and subject as binary-mode metadata. It returns
// false if any of them is malformed, or if the type or source is missing.
func (e structuredEvent) binaryMetadata() (message.Metadata, bool) {
	eventType, ok := e.stringMember("type")
	if !ok || eventType == "" {
		return nil, false
	}
	source, ok := e.stringMember("source")
	if !ok || source == "" {
		return nil, false
	}
	subject, ok := e.stringMember("subject")
	if !ok {
		return nil, false
	}

	return message.Metadata{"ce_type": eventType, "ce_source": source, "ce_subject": subject}, true
}

// stringMember decodes the named member, and reports whether it's a valid string. A missing or null
// member counts as an empty string.
func (e structuredEvent) stringMember(name string) (string, bool) {
	raw, ok := e[name]
	if !ok {
		return "", true
	}

	value, err := decodeString(raw)
	return value, err == nil
}
