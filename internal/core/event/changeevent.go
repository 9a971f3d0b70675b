package event

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"encoding/json"
	"encoding/json/jsontext"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/watermill-idempotency/idempotency/internal/core/canonical"
	"github.com/watermill-idempotency/idempotency/internal/fault"
)

// These are the supported Debezium connectors, as named in a change event's source.
const (
	connectorPostgreSQL = "postgresql"
	connectorMySQL      = "mysql"
)

// opSnapshotRead is Debezium's operation code for a row that was read during a snapshot.
const opSnapshotRead = "r"

// A change event's ID consists of a readable label and a hash. The hash alone makes it unique, so
// the label can be truncated to stay within the length limit for event IDs.
const (
	maxChangeLabelRunes = 200
	changeHashSize      = 12
)

// changeEvent is the envelope that Debezium sends for a changed row. It has no ID of its own, so
// [changeEvent.id] derives one from the fields that stay the same when the change is resent.
type changeEvent struct {
	Op     string       `json:"op"`
	Before rawValue     `json:"before"`
	After  rawValue     `json:"after"`
	Source changeSource `json:"source"`

	// Message holds the content of a call to PostgreSQL's pg_logical_emit_message.
	Message rawValue `json:"message"`

	// ReadMillis and ReadNanos are the time when the connector read the change. Before version 2.6,
	// Debezium sends only ReadMillis.
	ReadMillis rawUint `json:"ts_ms"`
	ReadNanos  rawUint `json:"ts_ns"`
}

// changeSource describes where and when a change was made.
type changeSource struct {
	Connector     string `json:"connector"`
	Name          string `json:"name"`
	DB            string `json:"db"`
	Schema        string `json:"schema"`
	Table         string `json:"table"`
	ChangedMillis int64  `json:"ts_ms"`

	// LSN is the position in PostgreSQL's write-ahead log.
	LSN rawUint `json:"lsn"`

	// These fields make up the position in MySQL's binary log.
	ServerID rawUint `json:"server_id"`
	File     string  `json:"file"`
	Pos      rawUint `json:"pos"`
	Row      rawUint `json:"row"`
}

// parseChangeEvent decodes a change event from any Debezium connector, including unsupported ones.
// It returns false if the payload isn't a change event.
func parseChangeEvent(payload []byte) (changeEvent, bool) {
	for _, candidate := range decodeChangeCandidates(payload) {
		if candidate.Op != "" && candidate.Source.Connector != "" && candidate.Source.Name != "" {
			return candidate, true
		}
	}
	return changeEvent{}, false
}

// decodeChangeCandidates decodes both places where a record can have its envelope: at the top
// level, or under "payload" if the record includes a schema.
func decodeChangeCandidates(payload []byte) [2]changeEvent {
	var record struct {
		changeEvent
		Payload changeEvent `json:"payload"`
	}

	for _, candidate := range []*changeEvent{&record.changeEvent, &record.Payload} {
		candidate.Before.record, candidate.After.record, candidate.Message.record = payload, payload, payload
	}

	// The error is ignored so that events are recognized even if their connector uses a different
	// type for some field, which then just stays empty. Invalid JSON leaves every field empty.
	_ = json.Unmarshal(payload, &record)

	return [2]changeEvent{record.changeEvent, record.Payload}
}

// id returns the change's event ID. The ID is stored in claims, so its format must never change.
func (c *changeEvent) id() (string, error) {
	if err := c.validate(); err != nil {
		return "", err
	}

	source := c.Source
	position := c.position().joinValues()

	// The position isn't unique without the row data, because all the rows of a COPY share one
	// position.
	names, err := json.Marshal([]string{source.Name, source.DB, source.Schema, source.Table, position, c.Op})
	if err != nil {
		return "", err
	}
	hash := hashIdentity(names, c.Before.text, c.After.text, c.Message.text)

	label := strings.Join([]string{source.Name, source.qualifiedTable(), position, c.Op}, "/")
	return fmt.Sprintf("%.*s/%x", maxChangeLabelRunes, label, hash[:changeHashSize]), nil
}

// hashIdentity appends values to the JSON array names, and hashes the result's canonical form. If
// it has none, it's hashed as [json.Marshal] would encode it. The array is never built, because a
// row can be large.
func hashIdentity(names []byte, values ...[]byte) []byte {
	hash := sha256.New()
	writeArray := func(start []byte, writeValue func(io.Writer, []byte) bool) bool {
		hash.Reset()
		hash.Write(bytes.TrimSuffix(start, []byte("]")))
		for _, value := range values {
			if value == nil {
				value = []byte("null")
			}
			hash.Write([]byte(","))
			if !writeValue(hash, value) {
				return false
			}
		}
		hash.Write([]byte("]"))
		return true
	}

	if !writeArray(canonical.JSON(names), canonical.WriteElement) {
		writeArray(names, writeMarshaled)
	}
	return hash.Sum(nil)
}

// writeMarshaled writes valid JSON the way that [json.Marshal] encodes a [json.RawMessage].
func writeMarshaled(w io.Writer, value []byte) bool {
	// Escaping can make the text six times as long, so it's done in pieces of this many bytes.
	const pieceSize = 4096

	var compact, escaped bytes.Buffer
	if err := json.Compact(&compact, value); err != nil {
		return false
	}

	for text := compact.Bytes(); len(text) > 0; {
		end := min(pieceSize, len(text))
		for end < min(pieceSize+utf8.UTFMax, len(text)) && !utf8.RuneStart(text[end]) {
			end++
		}

		json.HTMLEscape(&escaped, text[:end])
		if _, err := escaped.WriteTo(w); err != nil {
			return false
		}
		text = text[end:]
	}
	return true
}

// validate returns an error if no event ID can be derived from the change. The error names all the
// missing fields.
func (c *changeEvent) validate() error {
	var problems []string
	connector := c.Source.Connector

	required := changeFields{
		{name: "source.connector", value: connector},
		{name: "source.name", value: c.Source.Name},
	}
	if missing := required.missingNames(); missing != "" {
		problems = append(problems, "is missing "+missing)
	}

	isSupported := connector == connectorPostgreSQL || connector == connectorMySQL
	if connector != "" && !isSupported {
		problems = append(problems, fmt.Sprintf("comes from connector %.32q", connector))
		return fmt.Errorf("%w: WithDebezium supports only PostgreSQL and MySQL, but the change event %s; "+
			"use WithKey instead",
			fault.ErrMissingKey, strings.Join(problems, " and "))
	}

	if missing := c.position().missingNames(); missing != "" {
		problems = append(problems, "is missing its position ("+missing+")")
	}

	if len(problems) > 0 {
		return fmt.Errorf("%w: the change event %s; configure the connector to send the full Debezium envelope, "+
			"or use WithKey",
			fault.ErrMissingKey, strings.Join(problems, " and "))
	}
	return nil
}

// position returns the fields that locate the change in the database's log, or nil if they aren't
// known for its connector.
func (c *changeEvent) position() changeFields {
	if c.Op == opSnapshotRead {
		// A snapshot row has no log position, so use the time it was read. Each snapshot has to
		// produce a new event, because the row may have changed back to an earlier value.
		readAt := cmp.Or(c.ReadNanos, c.ReadMillis)
		return changeFields{{name: "ts_ms", value: string(readAt)}}
	}

	switch c.Source.Connector {
	case connectorPostgreSQL:
		return changeFields{{name: "source.lsn", value: string(c.Source.LSN)}}
	case connectorMySQL:
		// All the statements in a compressed transaction share one position. Debezium's
		// transaction.total_order can't be used to tell them apart, because it may differ when a
		// change is resent.
		return changeFields{
			{name: "source.server_id", value: string(c.Source.ServerID)},
			{name: "source.file", value: c.Source.File},
			{name: "source.pos", value: string(c.Source.Pos)},
			{name: "source.row", value: string(c.Source.Row)},
		}
	default:
		return nil
	}
}

// resemblesEnvelope reports whether the record has at least part of a Debezium envelope. An "op"
// field alone isn't enough, because a flattened row may have a column with that name.
func (c *changeEvent) resemblesEnvelope() bool {
	hasRow := c.Before.text != nil || c.After.text != nil
	hasSource := c.Source != changeSource{}
	return c.Op != "" && (hasRow || hasSource)
}

// qualifiedTable returns "database.schema.table", omitting any empty parts.
func (s *changeSource) qualifiedTable() string {
	parts := []string{s.DB, s.Schema, s.Table}
	parts = slices.DeleteFunc(parts, func(part string) bool { return part == "" })
	return strings.Join(parts, ".")
}

// changeFields lists values from a change event, each with the field name to report if it's
// missing.
type changeFields []struct {
	name  string
	value string
}

// joinValues returns the values separated by colons.
func (f changeFields) joinValues() string {
	values := make([]string, 0, 4) // A constant capacity keeps the slice on the stack.
	for _, field := range f {
		values = append(values, field.value)
	}
	return strings.Join(values, ":")
}

// missingNames returns the quoted, comma-separated names of the fields that are empty.
func (f changeFields) missingNames() string {
	var names []string
	for _, field := range f {
		if field.value == "" {
			names = append(names, strconv.Quote(field.name))
		}
	}
	return strings.Join(names, ", ")
}

// rawValue is like [json.RawMessage], but shares memory with the record that it's decoded from.
type rawValue struct {
	record []byte // This has to be set before decoding.
	text   []byte
}

// UnmarshalJSONFrom is called by [json.Unmarshal].
func (v *rawValue) UnmarshalJSONFrom(decoder *jsontext.Decoder) (err error) {
	v.text, err = readValue(decoder, v.record)
	return err
}

// rawUint holds the digits of a non-negative JSON integer exactly as they were written.
type rawUint string

// UnmarshalJSON implements [json.Unmarshaler]. It ignores any other kind of value, so that the
// field counts as missing.
func (u *rawUint) UnmarshalJSON(text []byte) error {
	isAllDigits := len(bytes.Trim(text, "0123456789")) == 0
	if isAllDigits {
		*u = rawUint(text)
	}
	return nil
}
