package audit

import (
	"context"
	"database/sql"
	"encoding/json"
	"slices"

	"github.com/watermill-idempotency/idempotency/internal/core/install"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// An [install.FeedRecord] is stored as a [note], whose text is the record as JSON. Its subject is
// feedKeyPrefix followed by the topic. This is a storage format.
const (
	feedKeyPrefix = notePrefix + "readers of "
	feedAction    = notePrefix + "topic reader"
)

// Feeds returns the records of the consumer groups and queues that read a topic.
func (t *Table) Feeds(ctx context.Context, topic string) ([]install.FeedRecord, error) {
	var records []install.FeedRecord
	err := t.tables.Read(ctx, t.findNotes, []any{feedKey(topic)}, tables.EachRow(func(row *sql.Rows) error {
		var record install.FeedRecord
		var encoded []byte
		if err := row.Scan(&encoded, tables.Timestamp{To: &record.SavedAt}); err != nil {
			return err
		}
		if err := json.Unmarshal(encoded, &record); err != nil {
			return err
		}

		records = append(records, record)
		return nil
	}))
	return records, tables.WrapError("read a topic's readers", ignoreDenied(err))
}

// SaveFeed adds a record to a topic's, unless it has one for the same subscriber ID and kind. It
// fails if another instance is adding that record at the same moment.
func (t *Table) SaveFeed(ctx context.Context, topic string, record install.FeedRecord) error {
	isSame := func(r install.FeedRecord) bool { return r.SubscriberID == record.SubscriberID && r.Kind == record.Kind }
	saved, err := t.Feeds(ctx, topic)
	if err != nil || slices.ContainsFunc(saved, isSame) {
		return err
	}

	encoded, err := json.Marshal(record)
	if err != nil {
		return err
	}

	identity := record.Kind + "\x00" + record.SubscriberID
	err = t.saveNote(ctx, note{subject: feedKey(topic), kind: feedAction, identity: identity, text: string(encoded)})
	return tables.WrapError("record a topic's reader", err)
}

func feedKey(topic string) string {
	return sanitize(feedKeyPrefix + topic)
}
