package outboxes

import (
	"context"
	"database/sql"
	"encoding/json"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/migrations"
)

// summary is stored next to a set-aside message, so that lists and searches needn't read envelopes
// that were too large for the broker. This is a storage format.
type summary struct {
	Topic   string `json:"topic"`
	UUID    string `json:"uuid"`
	EventID string `json:"event_id,omitempty"`
	Bytes   int64  `json:"bytes"`
	Error   string `json:"error,omitempty"`
}

// IsAside reports whether name is that of a table of set-aside messages. Such a name works in place
// of an outbox's, for reading, repairing and discarding messages.
func IsAside(name string) bool {
	return strings.HasSuffix(name, migrations.AsideSuffix)
}

// ListAside returns the first [MaxCounted] messages that are set aside from the named outbox, without
// their content.
func (t *Tables) ListAside(ctx context.Context, name string) ([]Message, error) {
	aside, found, err := t.findByName(ctx, name+migrations.AsideSuffix)
	if err != nil || !found {
		return nil, err
	}

	msgs, err := t.listAside(ctx, aside, 0, MaxCounted)
	if err != nil {
		return nil, aside.readError(err)
	}
	return msgs, nil
}

// aside returns the outbox's table of set-aside messages. It doesn't come from the catalog, since
// MySQL would hide the table from a user who lacks access, as if nothing were set aside.
func (o outbox) aside() outbox {
	return outbox{
		schemaPrefix:    o.schemaPrefix,
		table:           o.table + migrations.AsideSuffix,
		isInStoreSchema: o.isInStoreSchema,
		payloadType:     "bytea",
		asideFrom:       &o,
	}
}

// countAside stops at [MaxCounted].
func (t *Tables) countAside(ctx context.Context, aside outbox) (int64, error) {
	var count int64
	err := t.read(ctx, aside, t.asideNumbers, []any{MaxCounted}, func(*sql.Rows) error {
		count++
		return nil
	})
	return count, err
}

func (t *Tables) listAside(ctx context.Context, aside outbox, after int64, limit int) ([]Message, error) {
	var msgs []Message
	err := t.read(ctx, aside, t.asideSummaries, []any{after, limit}, func(row *sql.Rows) error {
		var msg Message
		var encoded []byte
		if err := row.Scan(&msg.Number, tables.Timestamp{To: &msg.StoredAt}, &encoded); err != nil {
			return err
		}

		// A message must stay on the list even if its summary is corrupt.
		var s summary
		_ = json.Unmarshal(encoded, &s)

		msg.Topic, msg.UUID, msg.EventID, msg.Bytes, msg.Error = s.Topic, s.UUID, s.EventID, s.Bytes, s.Error
		msgs = append(msgs, msg)
		return nil
	})
	return msgs, err
}
