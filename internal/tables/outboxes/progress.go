package outboxes

import (
	"context"
	"database/sql"
	"slices"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/wait"
)

const (
	// watchTime covers a healthy forwarder's longest batch, which starts no message after
	// [FreshFor] and takes less than that for its last one.
	watchTime = 2 * FreshFor

	watchInterval = watchTime / 8

	// maxWatched is more than one, because messages with different ordering keys leave in any order.
	maxWatched = 1000
)

// IsMoving watches the named outbox for up to two seconds, and reports whether messages that were
// stored before cutoff are leaving it. Newer messages don't count, since they may be passing a
// blocked ordering key.
//
// Unlike a heartbeat, watching costs a healthy service nothing, and works with forwarders of any
// release and with any privileges.
func (t *Tables) IsMoving(ctx context.Context, name string, cutoff time.Time) (bool, error) {
	box, found, err := t.findByName(ctx, name)
	if err != nil || !found {
		return false, err
	}

	before, err := t.numbersStoredBefore(ctx, box, cutoff, maxWatched)
	if err != nil {
		return false, err
	}
	if len(before) == 0 {
		return true, nil
	}

	for range watchTime / watchInterval {
		wait.Sleep(ctx, watchInterval)

		after, err := t.numbersStoredBefore(ctx, box, cutoff, maxWatched)
		if err != nil {
			return false, err
		}
		if !slices.Equal(before, after) {
			return true, nil
		}
	}
	return false, nil
}

// numbersStoredBefore looks only at the first limit messages.
func (t *Tables) numbersStoredBefore(ctx context.Context, box outbox, cutoff time.Time, limit int) ([]int64, error) {
	var numbers []int64
	err := t.read(ctx, box, t.firstMessages, []any{limit}, func(row *sql.Rows) error {
		var number int64
		var storedAt time.Time
		if err := row.Scan(&number, tables.Timestamp{To: &storedAt}); err != nil {
			return err
		}

		if storedAt.Before(cutoff) {
			numbers = append(numbers, number)
		}
		return nil
	})
	return numbers, err
}
