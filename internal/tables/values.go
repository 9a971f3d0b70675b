package tables

import (
	"encoding/base64"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"strings"
	"time"
)

// KeyList is an argument that holds two-part keys, usually a subscriber ID and an event ID.
// PostgreSQL and SQLite receive it as a JSON array of pairs, and MySQL as a subquery.
type KeyList [][2]string

// Nullable returns data as an argument that is NULL if data is nil. Some drivers would otherwise
// send a nil slice as an empty value.
func Nullable(data []byte) any {
	if data == nil {
		return nil
	}
	return data
}

// Portable encodes the lists among args as strings, because only some database/sql drivers accept
// slices as arrays. It modifies args in place and returns it.
func Portable(args []any) []any {
	for i, arg := range args {
		switch list := arg.(type) {
		case []string:
			args[i] = postgreSQLArray(list, textEscaper.Replace)
		case [][]byte:
			args[i] = postgreSQLArray(list, escapeBytea)
		case KeyList:
			// Marshaling strings can't fail.
			data, _ := json.Marshal(list)
			args[i] = string(data)
		}
	}
	return args
}

// postgreSQLArray returns list in PostgreSQL's text format for arrays.
func postgreSQLArray[T any](list []T, escape func(T) string) string {
	quoted := make([]string, len(list))
	for i, element := range list {
		quoted[i] = `"` + escape(element) + `"`
	}
	return "{" + strings.Join(quoted, ",") + "}"
}

// textEscaper escapes an element of a text array.
var textEscaper = strings.NewReplacer(`\`, `\\`, `"`, `\"`)

// escapeBytea escapes an element of a bytea array.
func escapeBytea(data []byte) string {
	return `\\x` + hex.EncodeToString(data)
}

// Timestamp scans a time into To. The library's queries return times as JSON on PostgreSQL and as
// plain text elsewhere. NULL becomes the zero time.
type Timestamp struct {
	To *time.Time
}

// Scan implements [sql.Scanner].
func (t Timestamp) Scan(value any) error {
	var err error
	switch value := value.(type) {
	case nil:
		*t.To = time.Time{}
	case time.Time:
		*t.To = value
	case string:
		*t.To, err = parseTime(value)
	case []byte:
		*t.To, err = parseTime(string(value))
	default:
		return fmt.Errorf("can't scan %T into a timestamp", value)
	}
	return err
}

func parseTime(text string) (time.Time, error) {
	layout := time.RFC3339
	if !strings.Contains(text, "T") {
		// MySQL separates the date and the time with a space.
		layout = time.DateTime
	}
	return time.Parse(layout, strings.Trim(text, `"`))
}

// Bytes scans a binary column into To. The library's queries return such columns as base64 strings
// on PostgreSQL and as raw bytes elsewhere.
type Bytes struct {
	To *[]byte
}

// Scan implements [sql.Scanner].
func (b Bytes) Scan(value any) error {
	var err error
	switch value := value.(type) {
	case nil:
		*b.To = nil
	case string:
		*b.To, err = base64.StdEncoding.DecodeString(value)
	case []byte:
		// Copy the bytes, because the driver reuses its buffer.
		*b.To = append([]byte{}, value...)
	default:
		return fmt.Errorf("can't scan %T into a byte slice", value)
	}
	return err
}

// Text is like [Bytes], but scans into a string.
type Text struct {
	To *string
}

// Scan implements [sql.Scanner].
func (t Text) Scan(value any) error {
	var data []byte
	err := Bytes{To: &data}.Scan(value)
	*t.To = string(data)
	return err
}
