package polls

import (
	"context"
	"database/sql"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/background"
	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// pauses holds the claim of each paused handler.
type pauses map[idempotency.Key]idempotency.Record

// Lookup implements [idempotency.Operator].
func (r *Reader) Lookup(ctx context.Context, key idempotency.Key) (*idempotency.Record, error) {
	if !background.IsPoll(ctx) || !pause.IsKey(event.Key(key)) {
		return r.source.Lookup(ctx, key)
	}

	all, err := r.pauses.Get(ctx, struct{}{}, func() (pauses, error) {
		return r.readPauses(ctx)
	})
	if err != nil {
		return nil, tables.WrapError("look for paused handlers", err)
	}

	record, isPaused := all[key]
	if !isPaused {
		return nil, nil
	}
	return &record, nil
}

func (r *Reader) readPauses(ctx context.Context) (pauses, error) {
	all := make(pauses)
	scan := func(row *sql.Rows) error {
		var record idempotency.Record
		err := row.Scan(
			&record.SubscriberID,
			&record.EventID,
			&record.Topic,
			tables.Bytes{To: &record.Fingerprint},
			tables.Timestamp{To: &record.ClaimedAt},
		)
		if err != nil {
			return err
		}

		all[record.Key] = record
		return nil
	}

	err := r.tables.Read(ctx, r.Statements.pauses, pausesArgs(r.tables.Dialect), tables.EachRow(scan))
	return all, err
}
