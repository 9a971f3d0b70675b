package event

import (
	"bytes"
	"context"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/canonical"
	"github.com/watermill-idempotency/idempotency/internal/core/fault"
)

var errBrokenJSON = errors.New("the payload is not valid JSON")

// CloudEventKey is documented in the root package.
func CloudEventKey(msg *message.Message) (string, error) {
	attributes, err := cloudEventAttributes(msg, "id", "source")
	id, source := attributes["id"], attributes["source"]
	switch {
	case errors.Is(err, errBrokenJSON):
		return "", fmt.Errorf("%w: %w; check its producer", fault.ErrMissingKey, err)
	case err != nil:
		return "", err
	case len(attributes) == 0:
		return "", fmt.Errorf("%w: the message has no CloudEvents attributes; check its producer and the subscriber's marshaler", fault.ErrMissingKey)
	case id == "" || source == "":
		return "", fmt.Errorf("%w: a CloudEvent needs both \"id\" and \"source\"; it has %q and %q", fault.ErrInvalidKey, id, source)
	}
	return escapeSource.Replace(source) + " " + id, nil
}

func hasBOM(msg *message.Message) bool { return bytes.HasPrefix(msg.Payload, []byte(canonical.BOM)) }

type asBeforeKey struct{}

// readAsBefore returns a copy in which [CloudEventKey] does not read behind a byte order mark. The context carries that through
// nested key functions.
func readAsBefore(msg *message.Message) *message.Message {
	marked := msg.Copy()
	marked.SetContext(context.WithValue(msg.Context(), asBeforeKey{}, true))
	return marked
}

func isReadAsBefore(msg *message.Message) bool { return msg.Context().Value(asBeforeKey{}) != nil }

// mayBeStructured reports whether the payload may be a CloudEvent in JSON. It is much faster than parsing.
func mayBeStructured(payload []byte) bool {
	// A search is only fast if its first byte is rare, and JSON is full of quotes.
	for {
		before, after, isFound := bytes.Cut(payload, []byte("version"))
		if !isFound || bytes.HasSuffix(before, []byte(`"spec`)) && bytes.HasPrefix(after, []byte(`"`)) {
			return isFound
		}
		payload = after
	}
}

// escapeSource makes the first plain space the end of the source.
var escapeSource = strings.NewReplacer(`\`, `\\`, ` `, `\ `)

// cloudEventSpellings returns the metadata names of an attribute: in Kafka's binding, in both versions of AMQP's, in HTTP's,
// and as Go's net/http spells that one.
func cloudEventSpellings(attribute string) []string {
	capitalised := strings.ToUpper(attribute[:1]) + attribute[1:]
	return []string{"ce_" + attribute, "cloudEvents:" + attribute, "cloudEvents_" + attribute, "ce-" + attribute, "Ce-" + capitalised}
}

// cloudEventAttributes returns those of the named attributes that the message has.
func cloudEventAttributes(msg *message.Message, names ...string) (map[string]string, error) {
	attributes := make(map[string]string, len(names))
	for _, name := range names {
		for _, spelling := range cloudEventSpellings(name) {
			if value, ok := msg.Metadata[spelling]; ok {
				if other, ok := attributes[name]; ok && other != value {
					return nil, fmt.Errorf("%w: the message has two values for CloudEvents attribute %q: %q and %q", fault.ErrInvalidKey, name, other, value)
				}
				attributes[name] = value
			}
		}
	}
	if len(attributes) > 0 || hasBOM(msg) && isReadAsBefore(msg) {
		return attributes, nil
	}
	payload := canonical.TrimStart(msg.Payload)
	if bytes.HasPrefix(payload, []byte("{")) || bytes.HasPrefix(payload, []byte("[")) || mayBeStructured(payload) {
		return structuredAttributes(payload, names)
	}
	return attributes, nil
}

// structuredAttributes reads the named members of an event in JSON. Only an object with "specversion" is a CloudEvent.
func structuredAttributes(payload []byte, names []string) (map[string]string, error) {
	event, err := canonical.Members(payload)
	if errors.As(err, new(*json.SyntaxError)) {
		return nil, fmt.Errorf("%w: %w", errBrokenJSON, err)
	}
	if event["specversion"] == nil {
		return nil, nil
	}
	attributes := make(map[string]string, len(names))
	for _, name := range names {
		if raw := event[name]; raw != nil && string(raw) != "null" {
			value, err := jsonString(raw)
			if err != nil {
				return nil, fmt.Errorf("%w: CloudEvents attribute %q: %w", fault.ErrInvalidKey, name, err)
			}
			attributes[name] = value
		}
	}
	return attributes, nil
}

// toBinaryMode returns the type, the source, the subject and the canonical data of a structured CloudEvent, as a message in binary mode.
// payload takes the place of the message's own. Other attributes are left out, because producers and brokers renew them.
func toBinaryMode(msg *message.Message, payload []byte) (_ *message.Message, isStructured bool) {
	if !mayBeStructured(payload) {
		return nil, false
	}
	event, err := canonical.Members(payload)
	if err != nil || !hasContentInData(event) {
		return nil, false
	}
	isValid := true
	text := func(name string) string {
		if event[name] == nil {
			return ""
		}
		value, err := jsonString(event[name])
		isValid = isValid && err == nil
		return value
	}
	// The metadata may repeat the attributes. If it names another event, the payload is the data of that one.
	if id := firstSet(msg.Metadata, cloudEventSpellings("id")); id != "" && (id != text("id") || firstSet(msg.Metadata, sourceMetadata) != text("source")) {
		return nil, false
	}
	data, contentType := []byte(event["data"]), strings.ToLower(text("datacontenttype"))
	switch encoded := text("data_base64"); {
	case encoded != "":
		decoded, err := base64.StdEncoding.DecodeString(encoded)
		data, isValid = decoded, isValid && err == nil && (data == nil || string(data) == "null")
	case contentType != "" && !strings.Contains(contentType, "json") && bytes.HasPrefix(data, []byte(`"`)):
		data = []byte(text("data"))
	}
	metadata := message.Metadata{"ce_type": text("type"), "ce_source": text("source"), "ce_subject": text("subject")}
	return &message.Message{Metadata: metadata, Payload: canonical.JSON(data)}, isValid && metadata["ce_type"] != "" && metadata["ce_source"] != ""
}

// standardAttributes are those of the CloudEvents specification itself.
var standardAttributes = []string{"specversion", "id", "source", "type", "subject", "time", "datacontenttype", "dataschema"}

// hasContentInData reports whether an object is a CloudEvent whose other members may be ignored. If it has no data, an extension such as
// dataref may be its content.
func hasContentInData(event map[string]json.RawMessage) bool {
	isSet := func(name string) bool { return event[name] != nil && string(event[name]) != "null" }
	hasExtension := false
	for name := range event {
		hasExtension = hasExtension || isSet(name) && !slices.Contains(standardAttributes, name)
	}
	return isSet("specversion") && isSet("id") && (isSet("data") || isSet("data_base64") || !hasExtension)
}

// jsonString decodes a string. encoding/json replaces what is not valid by one and the same character, which would give
// different events one ID.
func jsonString(raw []byte) (value string, err error) {
	if !utf8.Valid(raw) {
		return "", errors.New("it is not valid UTF-8")
	}
	if err := json.Unmarshal(raw, &value); err != nil {
		return "", err
	}
	if strings.ContainsRune(value, utf8.RuneError) && bytes.Contains(raw, []byte(`\u`)) {
		return "", errors.New("it contains half of a surrogate pair")
	}
	return value, nil
}
