package dialect

import (
	"database/sql"
	"math"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/tables/outboxes"
)

// RowID identifies a message in the table. The offset alone isn't enough, because offsets repeat if
// the table is truncated, or its sequence falls behind in a failover. The stamp is computed from
// the row's columns and tells such messages apart. See [outboxes.PostgreSQLStamp].
type RowID struct {
	Offset int64
	Stamp  int64
}

// Message is a message that has been read from the table.
type Message struct {
	Entry

	// Envelope is valid unless ParseErr says why the stored bytes are corrupt.
	Envelope outboxes.Envelope
	ParseErr error
}

// Scan implements [sql.Scanner] for the stored envelope. Parsing the driver's own bytes saves a copy
// of each message. A corrupt envelope isn't an error, since the messages before it can still go out.
func (m *Message) Scan(column any) error {
	stored, _ := column.([]byte)
	if text, isText := column.(string); isText {
		stored = []byte(text)
	}

	m.Size = len(stored)
	m.Envelope, m.ParseErr = outboxes.ParseEnvelope(stored)
	return nil
}

// Exists is false for the zero value, which stands for a message that wasn't found in the table.
func (m Message) Exists() bool {
	return m.Offset != 0
}

// Entry describes a stored message without keeping its contents in memory.
type Entry struct {
	RowID

	// Size is the length of the message's envelope in bytes.
	Size int
}

// EncodedMessage is a message that's ready to be stored.
type EncodedMessage struct {
	// Envelope is an [outboxes.Envelope] encoded as JSON.
	Envelope []byte

	// DueAt is a whole second on this process's clock, or zero if the message isn't delayed.
	DueAt time.Time
}

// EntriesWithin returns as many leading entries as fit within both limits. The first entry is
// exempt from maxBytes, or an oversized message would never be forwarded.
func EntriesWithin(entries []Entry, maxMessages, maxBytes int) []Entry {
	totalBytes := 0
	for i, e := range entries {
		totalBytes += e.Size
		isTooLarge := i > 0 && totalBytes > maxBytes
		if i == maxMessages || isTooLarge {
			return entries[:i]
		}
	}
	return entries
}

// OffsetsOf returns the offset of each entry.
func OffsetsOf(entries []Entry) []int64 {
	offsets := make([]int64, len(entries))
	for i, e := range entries {
		offsets[i] = e.Offset
	}
	return offsets
}

// OffsetRange holds the lowest and highest offsets in the table. Both are NULL if it's empty.
//
// A later statement must not start reading messages at First, since a transaction may have
// committed in the meantime with messages on both sides of it. See [postgreSQL.fromStart].
type OffsetRange struct {
	First sql.NullInt64
	Last  sql.NullInt64
}

// IsEmpty reports whether the range has no offsets.
func (r OffsetRange) IsEmpty() bool {
	return !r.First.Valid
}

func allOffsets() OffsetRange {
	return OffsetRange{
		First: sql.NullInt64{Int64: math.MinInt64, Valid: true},
		Last:  sql.NullInt64{Int64: math.MaxInt64, Valid: true},
	}
}

// Backlog holds the number of waiting messages and the age of the oldest.
type Backlog struct {
	Messages   int
	AgeSeconds float64
}

// Location identifies a database, so that outbox tables with the same name can be told apart.
//
// Messages are stored in the caller's transaction, which may belong to a different database than
// the outbox's pool. Comparing locations reveals messages that nothing in this process will
// forward.
type Location struct {
	// Server may change when the server restarts or fails over.
	Server string

	// Database is empty on MySQL, where it's part of the table's name instead.
	Database string
}
