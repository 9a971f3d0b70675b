package idempotency

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/canonical"
)

var errBrokenJSON = errors.New("the payload is not valid JSON")

// CloudEventKey is a [KeyFunc] for CloudEvents. Only source and ID together identify a CloudEvent, so the event ID is the
// source, a space, and the ID. A backslash precedes spaces and backslashes in the source.
//
// It reads the metadata in the spelling of every binding: ce_id (Kafka), cloudEvents:id and cloudEvents_id (AMQP), ce-id
// (HTTP). If none is there, it reads the payload as an event in JSON (structured mode). Values are taken as they are.
//
// The payload may begin with a byte order mark. For such an event, [FirstKey] tries its other functions first.
func CloudEventKey(msg *message.Message) (string, error) {
	attributes, err := cloudEventAttributes(msg, "id", "source")
	id, source := attributes["id"], attributes["source"]
	switch {
	case errors.Is(err, errBrokenJSON):
		return "", fmt.Errorf("%w: %w; check its producer", ErrMissingKey, err)
	case err != nil:
		return "", err
	case len(attributes) == 0:
		return "", fmt.Errorf("%w: the message has no CloudEvents attributes; check its producer and the subscriber's marshaler", ErrMissingKey)
	case id == "" || source == "":
		return "", fmt.Errorf("%w: a CloudEvent needs both \"id\" and \"source\"; it has %q and %q", ErrInvalidKey, id, source)
	}
	return escapeSource.Replace(source) + " " + id, nil
}

// inReleasedOrder returns the functions of [FirstKey] in the order to try them. In older releases, [CloudEventKey] found no ID
// behind a byte order mark. The claims of such events have the ID of a later function, which must still win.
func inReleasedOrder(fns []KeyFunc, msg *message.Message) []KeyFunc {
	if !bytes.HasPrefix(msg.Payload, []byte(canonical.BOM)) {
		return fns
	}
	others := slices.DeleteFunc(slices.Clone(fns), func(fn KeyFunc) bool {
		return reflect.ValueOf(fn).Pointer() == reflect.ValueOf(CloudEventKey).Pointer()
	})
	if _, err := CloudEventKey(&message.Message{Metadata: msg.Metadata}); len(others) == len(fns) || !errors.Is(err, ErrMissingKey) {
		return fns
	}
	return append(others, CloudEventKey)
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
					return nil, fmt.Errorf("%w: the message has two values for CloudEvents attribute %q: %q and %q", ErrInvalidKey, name, other, value)
				}
				attributes[name] = value
			}
		}
	}
	if payload := canonical.TrimStart(msg.Payload); len(attributes) == 0 && bytes.HasPrefix(payload, []byte("{")) {
		return structuredAttributes(payload, names)
	}
	return attributes, nil
}

// structuredAttributes reads the named members of an event in JSON. An object without "specversion" is not a CloudEvent.
func structuredAttributes(payload []byte, names []string) (map[string]string, error) {
	var event map[string]json.RawMessage
	if err := json.Unmarshal(payload, &event); err != nil {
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
				return nil, fmt.Errorf("%w: CloudEvents attribute %q: %w", ErrInvalidKey, name, err)
			}
			attributes[name] = value
		}
	}
	return attributes, nil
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
