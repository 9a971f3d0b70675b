package queries

import (
	"context"
	"database/sql"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/background"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// batchFunc processes the claims made after from, up to and including to. It returns the number of
// claims that it counted or deleted.
type batchFunc func(ctx context.Context, conn tables.Conn, from, to string) (int64, error)

// inBatches walks through a subscriber's claims that were made after from and are older than
// olderThan, calling do for each batch in a short transaction of its own. It returns the total for
// the batches that committed, even on error.
//
// Each batch starts where the previous one ended, so it doesn't reread the rows that earlier
// batches kept or deleted.
func (q *Queries) inBatches(
	ctx context.Context,
	subscriberID, from string,
	olderThan time.Duration,
	do batchFunc,
) (int64, error) {
	var total int64
	err := q.tables.Purges.Repeat(ctx, func(ctx context.Context) (bool, error) {
		var (
			to    string
			found bool
			count int64
		)
		err := q.tables.Write(ctx, func(conn tables.Conn) error {
			// The retention job has only found it safe to delete the claims that were old enough
			// when it asked, and not those that have aged while it was waiting for its turn. The
			// sum overflows if the retention period is the longest possible duration.
			minAge := max(olderThan, olderThan+background.QueuedFor(ctx))

			var err error
			to, found, err = q.nextBatchEnd(ctx, conn, subscriberID, from, minAge)
			if err != nil {
				return err
			}
			if !found {
				return nil
			}

			count, err = do(ctx, conn, from, to)
			return err
		})
		if err != nil {
			return false, err
		}
		if !found {
			return true, nil
		}

		total += count
		from = to
		return false, nil
	})
	return total, err
}

// nextBatchEnd finds the oldest [batchSize] claims made after from, and returns the time of the
// last one, if any claims are left.
func (q *Queries) nextBatchEnd(
	ctx context.Context,
	conn tables.Conn,
	subscriberID, from string,
	olderThan time.Duration,
) (end string, found bool, err error) {
	var last sql.NullString
	if err := conn.Scan(ctx, q.oldest, []any{subscriberID, olderThan.Seconds(), from}, &last); err != nil {
		return "", false, err
	}

	// PostgreSQL returns the time as a JSON string.
	return strings.Trim(last.String, `"`), last.Valid, nil
}
