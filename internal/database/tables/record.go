package tables

import (
	"encoding/base64"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
)

// Rows are those of pgx or of database/sql.
type Rows interface {
	Next() bool
	Scan(dest ...any) error
	Err() error
}

// ReadRecord reads what [Tables.Record] returns. Without a claim, the record is nil. With hasStandbys, call
// [AwaitStandbys] before the duplicate is acked.
func ReadRecord(rows Rows, key idempotency.Key) (record *idempotency.Record, hasStandbys bool, err error) {
	for rows.Next() {
		r := &idempotency.Record{Claim: idempotency.Claim{Key: key}}
		// uuid is null if the event has no stored messages.
		var uuid *string
		var metadata, payload []byte
		if err := rows.Scan(Timestamp{&r.ClaimedAt}, &r.Topic, encoded{&r.Fingerprint}, &uuid, encoded{&metadata}, encoded{&payload}, &hasStandbys); err != nil {
			return nil, false, err
		}
		if record == nil {
			record = r
		}
		if uuid == nil {
			break
		}
		msg := message.NewMessage(*uuid, payload)
		if err := decodeMetadata(metadata, msg.Metadata); err != nil {
			return nil, false, err
		}
		record.Produced = append(record.Produced, msg)
	}
	return record, hasStandbys, rows.Err()
}

// ClaimArgs returns the arguments of [Tables.Claim].
func ClaimArgs(c idempotency.Claim) []any {
	args := []any{c.SubscriberID, c.EventID, c.Topic, nil}
	// Some drivers take a nil slice for an empty one.
	if c.Fingerprint != nil {
		args[3] = c.Fingerprint
	}
	return args
}

// ClaimError explains why an event is neither new nor has a record.
func ClaimError(record *idempotency.Record, err error) error {
	if sqlstate.IsDataException(err) {
		return fmt.Errorf("%w: the database cannot store it: %w", idempotency.ErrInvalidKey, err)
	}
	if err == nil && record == nil {
		return errors.New("the claim was purged in this moment")
	}
	return err
}

// ProducedArgs returns the arguments of [Tables.Produce] for each time that it has to run.
func (t *Tables) ProducedArgs(key idempotency.Key, mark string, produced []*message.Message) (args [][]any) {
	for batch := range slices.Chunk(produced, t.produceSize) {
		uuids, metadata, payloads := make([]string, len(batch)), make([][]byte, len(batch)), make([][]byte, len(batch))
		for i, msg := range batch {
			// The append turns a nil payload, which would be NULL, into an empty one.
			uuids[i], metadata[i], payloads[i] = msg.UUID, encodeMetadata(msg.Metadata), append([]byte{}, msg.Payload...)
		}
		n := len(args) * t.produceSize
		if t.produceSize == 1 {
			args = append(args, []any{key.SubscriberID, key.EventID, n, uuids[0], metadata[0], payloads[0], mark})
		} else {
			args = append(args, []any{key.SubscriberID, key.EventID, n, uuids, metadata, payloads, mark})
		}
	}
	return args
}

// keyList holds subscriber IDs and event IDs, and boundList holds times. They are JSON on most databases.
type (
	keyList   [][2]string
	boundList [][2]string
)

// portable replaces slices by texts, because only some drivers of database/sql take them for arrays.
func portable(args []any) []any {
	for i, arg := range args {
		switch list := arg.(type) {
		case []string:
			args[i] = arrayOf(list, escapeText.Replace)
		case [][]byte:
			args[i] = arrayOf(list, func(data []byte) string { return `\\x` + hex.EncodeToString(data) })
		case keyList, boundList:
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
}

type binaryEntry struct {
	Name  []byte `json:"name"`
	Value []byte `json:"value"`
}

func encodeMetadata(from message.Metadata) []byte {
	m := metadata{Text: make(map[string]string, len(from))}
	for name, value := range from {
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

func decodeMetadata(data []byte, to message.Metadata) error {
	var m metadata
	if err := json.Unmarshal(data, &m); err != nil {
		return fmt.Errorf("metadata of a stored message: %w", err)
	}
	for name, value := range m.Text {
		to[name] = value
	}
	for _, entry := range m.Binary {
		to[string(entry.Name)] = string(entry.Value)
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

// encoded scans bytes, which PostgreSQL returns in base64.
type encoded struct{ to *[]byte }

// Scan implements [sql.Scanner].
func (e encoded) Scan(value any) (err error) {
	switch value := value.(type) {
	case nil:
		*e.to = nil
	case string:
		*e.to, err = base64.StdEncoding.DecodeString(value)
	case []byte:
		// The driver reuses the memory.
		*e.to = append([]byte{}, value...)
	default:
		err = fmt.Errorf("bytes are a %T", value)
	}
	return err
}
