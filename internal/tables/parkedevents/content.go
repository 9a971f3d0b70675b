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

// selectContents takes the maximum length of a payload, and must be followed by a list of IDs.
const selectContents = `select id, {selectBytes uuid}, {selectBytes metadata}, {selectBytes substr(payload, 1, ?)}, coalesce(length(payload), 0),
			{selectBytes topic}, {selectBytes context}
		from {schema}idempotency_parked {usePrimaryKey} where id in `

// Content implements [parked.Operator]. It returns nil if the event is gone.
func (t *Table) Content(ctx context.Context, id int64, maxBytes int) (*parked.Content, error) {
	contents, err := t.Contents(ctx, []int64{id}, maxBytes)
	if err != nil {
		return nil, err
	}
	return contents[id], nil
}

// Contents implements [parked.Operator]. There must be at least one ID.
func (t *Table) Contents(ctx context.Context, ids []int64, maxBytes int) (map[int64]*parked.Content, error) {
	maxBytes = min(max(0, maxBytes), maxMessageBytes)

	contents := make(map[int64]*parked.Content, len(ids))
	collect := func(rows *sql.Rows) error {
		var id int64
		content := new(parked.Content)
		if err := scanContent(rows, &id, content); err != nil {
			return err
		}

		truncateContent(content, maxBytes)
		contents[id] = content
		return nil
	}

	list, args := inList(ids)
	query := t.expand(selectContents + list + " order by id {noLimit}")
	err := t.readForOperator(ctx, func(conn tables.Conn) error {
		return tables.QueryEach(ctx, conn, collect, query, append([]any{maxBytes}, args...)...)
	})
	return contents, err
}

func scanContent(rows *sql.Rows, id *int64, c *parked.Content) error {
	var (
		topic                  string
		metadata, encodedNotes []byte
	)
	err := rows.Scan(
		id,
		tables.Text{To: &c.UUID},
		tables.Bytes{To: &metadata},
		tables.Bytes{To: &c.Payload},
		&c.PayloadBytes,
		tables.Text{To: &topic},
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
