package claims

import (
	"context"
	"database/sql"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// Lookup implements [idempotency.Operator].
func (t *Table) Lookup(ctx context.Context, key idempotency.Key) (record *idempotency.Record, err error) {
	err = t.tables.Read(ctx, t.Record, []any{key.SubscriberID, key.EventID}, func(rows *sql.Rows) (err error) {
		record, _, err = ReadRecord(rows, key)
		return err
	})
	return record, tables.Describe("look up an event", err)
}

// ReadRecord reads what [Statements.Record] returns. Without a claim, the record is nil. With hasStandbys, call
// [tables.AwaitStandbys] before the duplicate is acked.
func ReadRecord(rows tables.Rows, key idempotency.Key) (record *idempotency.Record, hasStandbys bool, err error) {
	for rows.Next() {
		r := &idempotency.Record{Claim: idempotency.Claim{Key: key}}
		// uuid is null if the event has no stored messages.
		var uuid *string
		var metadata, payload []byte
		if err := rows.Scan(tables.Timestamp{To: &r.ClaimedAt}, &r.Topic, tables.Bytes{To: &r.Fingerprint}, &uuid, tables.Bytes{To: &metadata}, tables.Bytes{To: &payload}, &hasStandbys); err != nil {
			return nil, false, err
		}
		if record == nil {
			record = r
		}
		if uuid == nil {
			break
		}
		msg := message.NewMessage(*uuid, payload)
		if err := tables.DecodeMetadata(metadata, msg); err != nil {
			return nil, false, err
		}
		record.Produced = append(record.Produced, msg)
	}
	return record, hasStandbys, rows.Err()
}
