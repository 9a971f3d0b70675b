package claims

import (
	"context"
	"database/sql"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// Lookup implements [idempotency.Operator].
func (t *Table) Lookup(ctx context.Context, key idempotency.Key) (*idempotency.Record, error) {
	var record *idempotency.Record
	err := t.tables.Read(ctx, t.Record, []any{key.SubscriberID, key.EventID}, func(rows *sql.Rows) error {
		var err error
		record, _, err = ReadRecord(rows, key)
		return err
	})
	return record, tables.WrapError("look up event", err)
}

// ReadRecord builds a record from the result of [Statements.Record], which joins a claim with its
// stored messages. The record is nil if the event has no claim.
//
// If hasStandbys is true, call [tables.AwaitStandbys] before acking the duplicate, or a failover
// could still lose the claim.
func ReadRecord(rows tables.Rows, key idempotency.Key) (record *idempotency.Record, hasStandbys bool, err error) {
	for rows.Next() {
		var (
			scanned  = &idempotency.Record{Claim: idempotency.Claim{Key: key}}
			uuid     *string
			metadata []byte
			payload  []byte
		)
		err := rows.Scan(
			tables.Timestamp{To: &scanned.ClaimedAt},
			&scanned.Topic,
			tables.Bytes{To: &scanned.Fingerprint},
			&uuid,
			tables.Bytes{To: &metadata},
			tables.Bytes{To: &payload},
			&hasStandbys,
		)
		if err != nil {
			return nil, false, err
		}

		// Every row repeats the claim's columns.
		if record == nil {
			record = scanned
		}

		// A claim without stored messages has a single row, in which the message's columns are
		// NULL.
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
