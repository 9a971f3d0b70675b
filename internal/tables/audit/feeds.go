package audit

import (
	"context"
	"crypto/sha256"
	"database/sql"
	"encoding/hex"
	"encoding/json"
	"slices"

	"github.com/watermill-idempotency/idempotency/internal/core/install"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// An [install.FeedRecord] is stored as a row of the audit log, which needs no migration and which a
// service's role can already write. This is a storage format:
//
//	event_id       feedKeyPrefix, followed by the topic; searches skip IDs that start like this
//	id             a hash of the kind and the subscriber ID, so that each record has only one row
//	subscriber_id  feedAction, which no handler has, so that retention never deletes the row
//	action         feedAction
//	changed_by     the record, as JSON
const (
	feedKeyPrefix = "idempotency: readers of "
	feedAction    = "idempotency: topic reader"
)

// Feeds returns the records of the consumer groups and queues that read a topic.
func (t *Table) Feeds(ctx context.Context, topic string) ([]install.FeedRecord, error) {
	var records []install.FeedRecord
	err := t.tables.Read(ctx, t.findFeeds, []any{feedKey(topic)}, tables.EachRow(func(row *sql.Rows) error {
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
	hash := sha256.Sum256([]byte(record.Kind + "\x00" + record.SubscriberID))
	rowID := hex.EncodeToString(hash[:16])

	err = t.tables.Write(ctx, func(conn tables.Conn) error {
		statement := t.insertChanges + tables.Numbered(t.changeValues)
		_, err := conn.ExecContext(ctx, statement, feedKey(topic), rowID, feedAction, string(encoded), feedAction, "")
		return err
	})
	return tables.WrapError("record a topic's reader", ignoreDenied(err))
}

func feedKey(topic string) string {
	return sanitize(feedKeyPrefix + topic)
}
