package outbox

import (
	"database/sql"
	"math"
	"time"
)

// rowID identifies a message in the table. The offset alone isn't enough, because offsets repeat if
// the table is truncated, or its sequence falls behind in a failover. The stamp is computed from
// the row's columns and tells such messages apart. See [outboxes.PostgreSQLStamp].
type rowID struct {
	offset int64
	stamp  int64
}

// storedMessage is a message that has been read from the table.
type storedMessage struct {
	rowID

	// envelope is an [outboxes.Envelope] encoded as JSON.
	envelope []byte
}

// exists is false for the zero value, which stands for a message that wasn't found in the table.
func (m storedMessage) exists() bool {
	return m.offset != 0
}

// entry describes a stored message without keeping its contents in memory.
type entry struct {
	rowID

	// size is the length of the message's envelope in bytes.
	size int
}

// encodedMessage is a message that's ready to be stored.
type encodedMessage struct {
	// envelope is an [outboxes.Envelope] encoded as JSON.
	envelope []byte

	// dueAt is a whole second on this process's clock, or zero if the message isn't delayed.
	dueAt time.Time
}

// entriesWithin returns as many leading entries as fit within both limits. The first entry is
// exempt from maxBytes, or an oversized message would never be forwarded.
func entriesWithin(entries []entry, maxMessages, maxBytes int) []entry {
	totalBytes := 0
	for i, e := range entries {
		totalBytes += e.size
		isTooLarge := i > 0 && totalBytes > maxBytes
		if i == maxMessages || isTooLarge {
			return entries[:i]
		}
	}
	return entries
}

func offsetsOf(entries []entry) []int64 {
	offsets := make([]int64, len(entries))
	for i, e := range entries {
		offsets[i] = e.offset
	}
	return offsets
}

// offsetRange holds the lowest and highest offsets in the table. Both are NULL if it's empty.
//
// A later statement must not start reading messages at first, since a transaction may have
// committed in the meantime with messages on both sides of it. See [postgreSQL.fromStart].
type offsetRange struct {
	first sql.NullInt64
	last  sql.NullInt64
}

func (r offsetRange) isEmpty() bool {
	return !r.first.Valid
}

func allOffsets() offsetRange {
	return offsetRange{
		first: sql.NullInt64{Int64: math.MinInt64, Valid: true},
		last:  sql.NullInt64{Int64: math.MaxInt64, Valid: true},
	}
}

// backlogStats holds the number of waiting messages and the age of the oldest.
type backlogStats struct {
	messages   int
	ageSeconds float64
}

// location identifies a database, so that outbox tables with the same name can be told apart.
//
// Messages are stored in the caller's transaction, which may belong to a different database than
// the outbox's pool. Comparing locations reveals messages that nothing in this process will
// forward.
type location struct {
	// server may change when the server restarts or fails over.
	server string

	// database is empty on MySQL, where it's part of the table's name instead.
	database string
}
