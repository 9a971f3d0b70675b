package event

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/canonical"
	"github.com/watermill-idempotency/idempotency/internal/core/fault"
)

// outboxHeader holds the event ID of Debezium's outbox router.
const outboxHeader = "id"

// connectorHeader marks the records of recent versions of Debezium.
const connectorHeader = "__debezium.context.connectorName"

// DebeziumKey is the [KeyFunc] of WithDebezium.
func DebeziumKey(msg *message.Message) (string, error) {
	// The header comes first, because the payload of an outbox event may look like a change.
	if id, ok := msg.Metadata[outboxHeader]; ok {
		return id, nil
	}
	if c, ok := parseChange(msg.Payload); ok {
		return c.id()
	}
	if !json.Valid(msg.Payload) || mayBeStructured(msg.Payload) {
		return "", fmt.Errorf("%w: the record is not in Debezium's JSON; set value.converter to org.apache.kafka.connect.json.JsonConverter", fault.ErrMissingKey)
	}
	for _, c := range envelopes(msg.Payload) {
		if c.resemblesChange() {
			return "", c.refusal()
		}
	}
	return "", fmt.Errorf("%w: the record is not a change, and lacks the outbox router's header %q; "+
		"remove transforms such as ExtractNewRecordState, and subscribe to no heartbeat, transaction or schema topic", fault.ErrMissingKey, outboxHeader)
}

// IsTombstone reports whether the message is the empty record that Debezium sends after a delete, so that Kafka can compact its key.
func (r *Reader) IsTombstone(msg *message.Message) bool {
	has := func(name string) bool {
		_, ok := msg.Metadata[name]
		return ok
	}
	if !r.IsDebezium || len(msg.Payload) > 0 || has(outboxHeader) || slices.ContainsFunc(unreadableMarks, has) {
		return false
	}
	// An empty event of another producer has an ID, and must not be acked in silence.
	return has(connectorHeader) || msg.UUID == "" && !has(IDMetadata) && !slices.ContainsFunc(cloudEventSpellings("id"), has)
}

// Fingerprint is [Comparison.Fingerprint], except that all changes have the same. A re-sent change has new times, and its ID
// covers its rows. Without any fingerprint, parking would compare payloads and store the change twice.
func (r *Reader) Fingerprint(msg *message.Message) ([]byte, error) {
	if _, isOutboxEvent := msg.Metadata[outboxHeader]; r.IsDebezium && !isOutboxEvent {
		return []byte{contentInID}, nil
	}
	return r.Comparison.Fingerprint(msg)
}

// change is Debezium's envelope.
type change struct {
	Op            string
	Before, After json.RawMessage
	// Message is the content of PostgreSQL's pg_logical_emit_message.
	Message json.RawMessage
	// ReadMillis and ReadNanos say when the connector read the change. Versions before 2.6 send only the first.
	ReadMillis digits `json:"ts_ms"`
	ReadNanos  digits `json:"ts_ns"`
	Source     struct {
		Connector, Name, DB, Schema, Table, File string
		LSN, Pos, Row                            digits
		ServerID                                 digits `json:"server_id"`
		ChangedMillis                            int64  `json:"ts_ms"`
	}
}

// digits is a whole number as it was written. It is empty for any other value.
type digits string

// UnmarshalJSON implements [json.Unmarshaler].
func (d *digits) UnmarshalJSON(text []byte) error {
	if len(bytes.Trim(text, "0123456789")) == 0 {
		*d = digits(text)
	}
	return nil
}

// parseChange reads an envelope of any connector, with or without its schema.
func parseChange(payload []byte) (_ change, ok bool) {
	for _, c := range envelopes(payload) {
		if c.Op != "" && c.Source.Connector != "" && c.Source.Name != "" {
			return c, true
		}
	}
	return change{}, false
}

// envelopes reads the payload as a record without a schema, and as one with a schema.
func envelopes(payload []byte) [2]change {
	var record struct {
		change
		Payload change
	}
	// Broken JSON sets no field. A field of another type stays empty, so that the changes of other connectors are recognised.
	_ = json.Unmarshal(payload, &record)
	return [2]change{record.change, record.Payload}
}

// resemblesChange reports whether the record has more of an envelope than "op", which a flattened row may have as a column.
func (c *change) resemblesChange() bool {
	return c.Op != "" && (c.Before != nil || c.After != nil || c.Source != change{}.Source)
}

// id returns the event ID. Claims hold it, so it must never change.
func (c *change) id() (string, error) {
	if err := c.refusal(); err != nil {
		return "", err
	}
	_, parts := c.position()
	s, position := c.Source, strings.Join(parts, ":")
	// The rows count, because all rows of a COPY have one position.
	whole, err := json.Marshal([]any{s.Name, s.DB, s.Schema, s.Table, position, c.Op, c.Before, c.After, c.Message})
	if err != nil {
		return "", err
	}
	hash := sha256.Sum256(canonical.JSON(whole))
	table := slices.DeleteFunc([]string{s.DB, s.Schema, s.Table}, func(name string) bool { return name == "" })
	// Only people need the part before the hash, so it may be cut to fit the limit of an ID.
	return fmt.Sprintf("%.200s/%x", strings.Join([]string{s.Name, strings.Join(table, "."), position, c.Op}, "/"), hash[:12]), nil
}

// refusal returns why the change can have no event ID, or nil. It names each missing field.
func (c *change) refusal() error {
	s := c.Source
	var problems []string
	if fields := missing([]string{"source.connector", "source.name"}, []string{s.Connector, s.Name}); fields != "" {
		problems = append(problems, "lacks "+fields)
	}
	if s.Connector != "" && s.Connector != "postgresql" && s.Connector != "mysql" {
		problems = append(problems, fmt.Sprintf("comes from connector %.32q", s.Connector))
		return fmt.Errorf("%w: WithDebezium supports PostgreSQL and MySQL, but the change %s; use WithKey", fault.ErrMissingKey, strings.Join(problems, " and "))
	}
	if fields := missing(c.position()); fields != "" {
		problems = append(problems, "lacks its position in "+fields)
	}
	if problems == nil {
		return nil
	}
	return fmt.Errorf("%w: the change %s; send Debezium's whole envelope, or use WithKey", fault.ErrMissingKey, strings.Join(problems, " and "))
}

// position returns the fields that hold the place of the change in the database's log. Without a connector, they may be unknown.
func (c *change) position() (names, values []string) {
	switch s := c.Source; {
	// A snapshot's row has no place in the log. Each reading counts as new, because the row may have returned to an earlier value.
	case c.Op == "r":
		return []string{"ts_ms"}, []string{string(cmp.Or(c.ReadNanos, c.ReadMillis))}
	case s.Connector == "postgresql":
		return []string{"source.lsn"}, []string{string(s.LSN)}
	case s.Connector == "mysql":
		// In a compressed transaction, all statements have one position. transaction.total_order cannot replace it, because that
		// may differ in a re-send.
		return []string{"source.server_id", "source.file", "source.pos", "source.row"},
			[]string{string(s.ServerID), s.File, string(s.Pos), string(s.Row)}
	}
	return nil, nil
}

// missing lists the names whose values are empty.
func missing(names, values []string) string {
	var empty []string
	for i, value := range values {
		if value == "" {
			empty = append(empty, strconv.Quote(names[i]))
		}
	}
	return strings.Join(empty, ", ")
}
