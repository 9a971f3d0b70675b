package parkedevents

import (
	"context"
	"database/sql"
	"maps"
	"slices"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// selectContent takes the maximum length of the payload and the row's ID.
const selectContent = `select {selectBytes uuid}, {selectBytes metadata}, {selectBytes substr(payload, 1, ?)}, coalesce(length(payload), 0),
			{selectBytes topic}, {selectBytes context}
		from {schema}idempotency_parked where id = ? limit 1`

// Content implements [parked.Operator]. It returns nil if the event is gone.
func (t *Table) Content(ctx context.Context, id int64, maxBytes int) (*parked.Content, error) {
	maxBytes = min(max(0, maxBytes), maxMessageBytes)

	found, err := queryForOperator(ctx, t, scanContent, selectContent, maxBytes, id)
	if err != nil {
		return nil, err
	}
	if len(found) == 0 {
		return nil, nil
	}

	content := &found[0]
	truncateContent(content, maxBytes)
	return content, nil
}

func scanContent(rows *sql.Rows, c *parked.Content) error {
	var (
		topic                  string
		metadata, encodedNotes []byte
	)
	err := rows.Scan(
		encodedText{to: &c.UUID},
		tables.Bytes{To: &metadata},
		tables.Bytes{To: &c.Payload},
		&c.PayloadBytes,
		encodedText{to: &topic},
		tables.Bytes{To: &encodedNotes},
	)
	if err != nil {
		return err
	}

	// Decoding the metadata also restores the difference between a nil and an empty payload.
	msg := message.NewMessage("", c.Payload)
	if err := tables.DecodeMetadata(metadata, msg); err != nil {
		return err
	}
	c.Metadata = msg.Metadata
	c.Payload = msg.Payload

	notes := decodeNotes(encodedNotes)
	c.Position = notes.Position(topic)
	c.Correction = notes.Correction
	return nil
}

// truncateContent limits each part of the content to maxBytes, and records whether anything is
// missing. The query has already truncated the payload.
func truncateContent(c *parked.Content, maxBytes int) {
	isMetadataCut := truncateMetadata(c.Metadata, maxBytes)
	c.IsCut = isMetadataCut ||
		len(c.UUID) > maxBytes ||
		c.PayloadBytes > int64(maxBytes) ||
		len(c.Correction) > maxBytes

	c.UUID = truncate(c.UUID, maxBytes)
	c.Correction = truncate(c.Correction, maxBytes)
}

// truncateMetadata deletes the entries that don't fit into maxBytes, and reports whether there were
// any.
func truncateMetadata(metadata message.Metadata, maxBytes int) bool {
	remaining := maxBytes
	isCut := false

	for _, name := range slices.Sorted(maps.Keys(metadata)) {
		size := len(name) + len(metadata[name])
		if size > remaining {
			delete(metadata, name)
			isCut = true
			continue
		}
		remaining -= size
	}
	return isCut
}
