package tables

import (
	"encoding/json"
	"fmt"
	"maps"
	"unicode/utf8"

	"github.com/ThreeDotsLabs/watermill/message"
)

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
	data, _ := json.Marshal(stored)
	return data
}

// suitsJSON reports whether text should be stored as a JSON string. Some characters take six bytes
// there, so a long text that's full of them is smaller in base64.
func suitsJSON(text string) bool {
	const shortText, maxEscapedShare = 64, 4

	escaped := 0
	for _, c := range []byte(text) {
		if c < ' ' || c == '<' || c == '>' || c == '&' {
			escaped++
		}
	}
	return utf8.ValidString(text) && (len(text) <= shortText || escaped <= len(text)/maxEscapedShare)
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
