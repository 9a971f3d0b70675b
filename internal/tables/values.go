package tables

import (
	"encoding/base64"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/ThreeDotsLabs/watermill/message"
)

// These arguments are JSON on most databases.
type (
	// KeyList holds subscriber IDs and event IDs.
	KeyList [][2]string
	// BoundList holds pairs of times.
	BoundList [][2]string
)

// RowList is an argument for MySQL, which follows the word VALUES.
type RowList [][]any

// Nullable returns an argument that is null for a nil slice, which some drivers take for an empty one.
func Nullable(data []byte) any {
	if data == nil {
		return nil
	}
	return data
}

// Portable replaces slices by texts, because only some drivers of database/sql take them for arrays.
func Portable(args []any) []any {
	for i, arg := range args {
		switch list := arg.(type) {
		case []string:
			args[i] = arrayOf(list, escapeText.Replace)
		case [][]byte:
			args[i] = arrayOf(list, func(data []byte) string { return `\\x` + hex.EncodeToString(data) })
		case KeyList, BoundList:
			// Marshaling cannot fail for these types.
			data, _ := json.Marshal(list)
			args[i] = string(data)
		}
	}
	return args
}

var escapeText = strings.NewReplacer(`\`, `\\`, `"`, `\"`)

// arrayOf returns PostgreSQL's text of an array.
func arrayOf[T any](list []T, escape func(T) string) string {
	quoted := make([]string, len(list))
	for i, element := range list {
		quoted[i] = `"` + escape(element) + `"`
	}
	return "{" + strings.Join(quoted, ",") + "}"
}

// metadata is JSON that operators can read. JSON would replace bytes that are not UTF-8, so such entries are stored separately.
type metadata struct {
	Text   map[string]string `json:"text,omitempty"`
	Binary []binaryEntry     `json:"binary,omitempty"`
	// IsNil is set if the payload has no bytes. Columns and drivers confuse nil with empty, but only nil is a tombstone on Kafka.
	IsNil *bool `json:"nil_payload,omitempty"`
}

type binaryEntry struct {
	Name  []byte `json:"name"`
	Value []byte `json:"value"`
}

// EncodeMetadata returns the stored form of a message's metadata.
func EncodeMetadata(from *message.Message) []byte {
	m := metadata{Text: make(map[string]string, len(from.Metadata))}
	if isNil := from.Payload == nil; len(from.Payload) == 0 {
		m.IsNil = &isNil
	}
	for name, value := range from.Metadata {
		if utf8.ValidString(name) && utf8.ValidString(value) {
			m.Text[name] = value
		} else {
			m.Binary = append(m.Binary, binaryEntry{[]byte(name), []byte(value)})
		}
	}
	// Marshaling cannot fail for these types.
	data, _ := json.Marshal(m)
	return data
}

// DecodeMetadata completes a message that has its stored payload with what [EncodeMetadata] has stored.
func DecodeMetadata(data []byte, to *message.Message) error {
	var m metadata
	if err := json.Unmarshal(data, &m); err != nil {
		return fmt.Errorf("metadata of a stored message: %w", err)
	}
	for name, value := range m.Text {
		to.Metadata[name] = value
	}
	for _, entry := range m.Binary {
		to.Metadata[string(entry.Name)] = string(entry.Value)
	}
	// Somebody may have filled in the payload by hand.
	if m.IsNil != nil && len(to.Payload) == 0 {
		if to.Payload = nil; !*m.IsNil {
			to.Payload = []byte{}
		}
	}
	return nil
}

// Timestamp scans a time, which is JSON on PostgreSQL and a text on others. Null is zero.
type Timestamp struct{ To *time.Time }

// Scan implements [sql.Scanner].
func (t Timestamp) Scan(value any) (err error) {
	switch value := value.(type) {
	case nil:
		*t.To = time.Time{}
	case time.Time:
		*t.To = value
	case string:
		layout := time.RFC3339
		// MySQL separates date and time with a space.
		if !strings.Contains(value, "T") {
			layout = time.DateTime
		}
		*t.To, err = time.Parse(layout, strings.Trim(value, `"`))
	case []byte:
		err = t.Scan(string(value))
	default:
		err = fmt.Errorf("a time is a %T", value)
	}
	return err
}

// Bytes scans bytes, which PostgreSQL returns in base64.
type Bytes struct{ To *[]byte }

// Scan implements [sql.Scanner].
func (b Bytes) Scan(value any) (err error) {
	switch value := value.(type) {
	case nil:
		*b.To = nil
	case string:
		*b.To, err = base64.StdEncoding.DecodeString(value)
	case []byte:
		// The driver reuses the memory.
		*b.To = append([]byte{}, value...)
	default:
		err = fmt.Errorf("bytes are a %T", value)
	}
	return err
}
