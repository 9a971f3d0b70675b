package outboxes

import (
	"bytes"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"slices"

	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// Most commands read only the outline of a large envelope: its two ends, without the middle of its
// payload. Since the payload is in base64, the ends join up to a valid envelope with a shorter one.
const (
	// largeBytes is the size above which an envelope is large.
	largeBytes = 1 << 20

	// endBytes is how much an outline has of each end.
	endBytes = 256 << 10

	// outlinedPayloadBytes is how much of the start of the payload every outline has.
	outlinedPayloadBytes = 64 << 10
)

// errNoOutline means that an envelope has to be read whole, because it's corrupt or something other
// than its payload is large.
var errNoOutline = errors.New("the envelope has no outline")

// storedEnvelope is an envelope, or its outline, along with the bytes that it was decoded from.
type storedEnvelope struct {
	Envelope
	stored []byte

	// omitted is the number of bytes that an outline leaves out.
	omitted int64
}

func wholeEnvelope(stored []byte) storedEnvelope {
	return storedEnvelope{Envelope: decodeEnvelope(stored), stored: stored}
}

// readEnvelopes fills in a statement's {content}, and passes it to read. Unless whole is true, it
// tries outlines first, so it may call read twice.
func (t *Tables) readEnvelopes(table messageTable, statement string, whole bool, read func(query string) error) error {
	// A repair has to copy an outline's middle with a subquery, which vtgate can't route.
	if !whole && !t.isVitess() {
		isLarge := fmt.Sprintf("length(%s) > %d", table.envelopeBytes(), largeBytes)
		if t.tables.IsEmbedded() {
			// A row that someone has fixed by hand may hold text, whose length is in characters.
			isLarge += " and typeof(envelope) = 'blob'"
		}
		outline := fmt.Sprintf(`case when %[1]s then substr(%[2]s, 1, %[3]d) else %[2]s end,
			case when %[1]s then substr(%[2]s, length(%[2]s) - %[3]d + 1) end, coalesce(length(%[2]s), 0)`,
			isLarge, table.envelopeBytes(), endBytes)

		err := read(tables.Placeholders{"content": outline}.Expand(statement))
		if !errors.Is(err, errNoOutline) {
			return err
		}
	}
	return read(tables.Placeholders{"content": table.envelopeColumn + ", null, 0"}.Expand(statement))
}

// scanEnvelope scans a row that ends with {content}. dest is for the columns before that.
func scanEnvelope(row *sql.Rows, dest ...any) (storedEnvelope, error) {
	var head, tail []byte
	var size int64
	if err := row.Scan(append(dest, &head, &tail, &size)...); err != nil {
		return storedEnvelope{}, err
	}
	if len(tail) == 0 {
		return wholeEnvelope(head), nil
	}
	return newOutline(head, tail, size)
}

// newOutline takes the two ends of an envelope of the given size.
func newOutline(head, tail []byte, size int64) (storedEnvelope, error) {
	// Base64 stays aligned only if whole groups of four characters are left out.
	tail = tail[-size&3:]
	outline := wholeEnvelope(slices.Concat(head, tail))
	outline.omitted = size - int64(len(outline.stored))

	payload := outline.payloadJSON()
	start := bytes.Index(outline.stored, payload)
	isCutInPayload := start >= 0 && start < endBytes-2*outlinedPayloadBytes && start+len(payload) > endBytes
	if outline.Topic == "" || !isCutInPayload {
		return storedEnvelope{}, errNoOutline
	}
	return outline, nil
}

func (e storedEnvelope) payloadJSON() []byte {
	// Marshaling bytes can't fail.
	encoded, _ := json.Marshal(e.Payload)
	return encoded
}

func (e storedEnvelope) storedBytes() int64 {
	return int64(len(e.stored)) + e.omitted
}

func (e storedEnvelope) payloadBytes() int64 {
	return int64(len(e.Payload)) + e.omitted/4*3
}

// splice is a new envelope that keeps length bytes of the stored one, from the offset start. They're
// copied inside the database, which is faster than sending them and needn't fit into a MySQL packet.
type splice struct {
	before        []byte
	start, length int64
	after         []byte
}

// spliceFor expresses edited, which has the same payload as e, as a change to e.
func (e storedEnvelope) spliceFor(edited []byte) splice {
	payload := e.payloadJSON()
	from, to := bytes.Index(e.stored, payload), bytes.Index(edited, payload)
	if from < 0 {
		return splice{before: edited}
	}

	// The metadata follows the payload, and may be large too. The last byte stays out, since some
	// drivers would send an empty argument as NULL.
	kept := len(payload)
	for from+kept < len(e.stored) && to+kept < len(edited)-1 && e.stored[from+kept] == edited[to+kept] {
		kept++
	}

	// SQLite drops an odd last byte from a concatenation if the database's encoding is UTF-16.
	after := edited[to+kept:]
	if len(edited)%2 == 1 {
		after = append(after, ' ')
	}
	return splice{before: edited[:to], start: int64(from), length: int64(kept) + e.omitted, after: after}
}
