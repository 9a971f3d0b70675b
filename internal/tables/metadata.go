package tables

import (
	"encoding/json"
	"encoding/json/jsontext"
	jsonv2 "encoding/json/v2"
	"fmt"
	"maps"
	"unicode/utf8"

	"github.com/ThreeDotsLabs/watermill/message"
)

// metadataFormat leaves out the optional escapes of encoding/json, which take six bytes for one.
var metadataFormat = jsonv2.JoinOptions(json.DefaultOptionsV1(), jsontext.EscapeForHTML(false), jsontext.EscapeForJS(false))

// metadata is the stored form of a message's metadata. It's JSON so that operators can read it.
type metadata struct {
	// Text holds the entries whose name and value are valid UTF-8.
	Text map[string]string `json:"text,omitempty"`

	// Binary holds the other entries, which JSON strings would corrupt, and those that they'd bloat.
	Binary []binaryEntry `json:"binary,omitempty"`

	// IsNil says whether a zero-length payload is nil or empty, and is absent for other payloads.
	// Columns and drivers don't preserve the difference, but on Kafka only a nil payload is a
	// tombstone.
	IsNil *bool `json:"nil_payload,omitempty"`
}

type binaryEntry struct {
	Name  []byte `json:"name"`
	Value []byte `json:"value"`
}

// EncodeMetadata returns the stored form of a message's metadata.
func EncodeMetadata(msg *message.Message) []byte {
	stored := metadata{Text: make(map[string]string, len(msg.Metadata))}
	for name, value := range msg.Metadata {
		if suitsJSON(name) && suitsJSON(value) {
			stored.Text[name] = value
		} else {
			stored.Binary = append(stored.Binary, binaryEntry{Name: []byte(name), Value: []byte(value)})
		}
	}

	if len(msg.Payload) == 0 {
		isNil := msg.Payload == nil
		stored.IsNil = &isNil
	}

	// Marshaling can't fail for these types.
	data, _ := jsonv2.Marshal(stored, metadataFormat)
	return data
}

// suitsJSON reports whether text should be stored as a JSON string. A long text that's full of
// escapes is smaller in base64, which adds only a third.
func suitsJSON(text string) bool {
	const shortText = 64

	return utf8.ValidString(text) && (len(text) <= shortText || EscapedLen(text) <= len(text)*3/2)
}

// EscapedLen returns the length of valid UTF-8 inside a JSON string that has no optional escapes.
func EscapedLen(text string) int {
	length := len(text)
	for _, c := range []byte(text) {
		switch {
		case c == '"', c == '\\', c == '\b', c == '\f', c == '\n', c == '\r', c == '\t':
			length++
		case c < ' ':
			length += len(`\u0000`) - 1
		}
	}
	return length
}

// DecodeMetadata restores what [EncodeMetadata] stored. msg must already have its stored payload.
func DecodeMetadata(data []byte, msg *message.Message) error {
	var stored metadata
	if err := json.Unmarshal(data, &stored); err != nil {
		return fmt.Errorf("decode stored message metadata: %w", err)
	}

	maps.Copy(msg.Metadata, stored.Text)
	for _, entry := range stored.Binary {
		msg.Metadata[string(entry.Name)] = string(entry.Value)
	}

	// Check the length too, in case an operator has since filled in the payload by hand.
	if stored.IsNil != nil && len(msg.Payload) == 0 {
		if *stored.IsNil {
			msg.Payload = nil
		} else {
			msg.Payload = []byte{}
		}
	}
	return nil
}
