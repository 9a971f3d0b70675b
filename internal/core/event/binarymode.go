package event

import (
	"bytes"
	"encoding/base64"
	"strings"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/canonical"
)

// toBinaryMode converts a CloudEvent from structured mode (a JSON envelope) to binary mode
// (attributes in the metadata), so that copies of an event can be compared whichever mode they
// arrive in. It reads form, a normalized form of msg.Payload, and returns false unless that's a
// well-formed structured CloudEvent. If it succeeds, it may have overwritten form.
//
// The result has only the event's type, source, subject and canonical data. The other attributes
// are dropped because producers and brokers may regenerate them when they resend the event.
func toBinaryMode(msg *message.Message, form canonical.Form) (*message.Message, bool) {
	if !form.MayBeCloudEvent() {
		return nil, false
	}
	event, err := parseStructuredEvent(form.Text)
	if err != nil || !event.hasContentInData(form.Text) || !event.matchesMetadata(msg) {
		return nil, false
	}

	metadata, ok := event.binaryMetadata()
	if !ok {
		return nil, false
	}
	data, ok := event.canonicalData(form)
	if !ok {
		return nil, false
	}
	return &message.Message{Metadata: metadata, Payload: data}, true
}

// hasContentInData reports whether e, which was parsed from text, is a CloudEvent whose extensions
// can safely be ignored. They can't be if the event has no data, because an extension such as
// dataref may then be its real content.
func (e structuredEvent) hasContentInData(text []byte) bool {
	if !hasValue(e["specversion"]) || !hasValue(e["id"]) {
		return false
	}
	return hasValue(e["data"]) || hasValue(e["data_base64"]) || !hasExtension(text)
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

// canonicalData returns the canonical form of the payload that the event would have in binary mode,
// or false if the data is malformed. The event must have been parsed from form.
func (e structuredEvent) canonicalData(form canonical.Form) ([]byte, bool) {
	contentType, ok := e.stringMember("datacontenttype")
	if !ok {
		return nil, false
	}
	encoded, err := decodeString(e["data_base64"])
	if err != nil {
		return nil, false
	}
	raw := e["data"]

	if len(encoded) > 0 {
		if hasValue(raw) {
			return nil, false // An event can't have both kinds of data.
		}
		decoded, err := base64.StdEncoding.AppendDecode(nil, encoded)
		return canonical.JSON(decoded), err == nil
	}

	// Data in a text format other than JSON, such as XML, is embedded as a JSON string.
	isJSON := contentType == "" || strings.Contains(strings.ToLower(contentType), "json")
	if !isJSON && bytes.HasPrefix(raw, []byte(`"`)) {
		text, err := decodeString(raw)
		return canonical.JSON(text), err == nil
	}

	return form.Part(raw), true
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
	value, err := decodeString(e[name])
	return string(value), err == nil
}
