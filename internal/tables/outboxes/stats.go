package outboxes

import (
	"context"
	"database/sql"
	"errors"
	"math"
	"slices"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// MaxCounted is the most rows that a metrics scrape reads from each outbox. Larger backlogs are
// estimated, since a million messages take up more than a gigabyte.
const MaxCounted = 10000

// List returns statistics for each readable outbox, sorted by name. It skips an outbox in another
// schema if that schema has its own claims table or the role can't read the outbox, since it then
// belongs to another service.
//
// If some outboxes can't be read, List returns the rest along with an error that names the failed
// ones. The error wraps [ErrNoAccess] if missing privileges are the only cause.
func (t *Tables) List(ctx context.Context) ([]idempotency.OutboxStats, error) {
	all, err := t.collectStats(ctx)
	readable := slices.DeleteFunc(all, func(stats idempotency.OutboxStats) bool { return stats.IsUnreadable })
	return readable, err
}

// ListOutboxes implements [idempotency.OutboxLister]. Unlike [Tables.List], it doesn't treat a
// missing privilege as an error. An outbox that the role can write to but not read is returned with
// IsUnreadable set.
func (t *Tables) ListOutboxes(ctx context.Context) ([]idempotency.OutboxStats, error) {
	all, err := t.collectStats(ctx)
	if errors.Is(err, ErrNoAccess) {
		return all, nil
	}
	return all, err
}

// collectStats reads the statistics of every outbox, carrying on after failures. It reports a
// missing privilege both through IsUnreadable and in the error, and each caller keeps one of the
// two.
func (t *Tables) collectStats(ctx context.Context) ([]idempotency.OutboxStats, error) {
	boxes, err := t.discover(ctx)
	if err != nil {
		return nil, err
	}

	var all []idempotency.OutboxStats
	var readErrs []error
	for _, box := range boxes {
		stats, err := t.readStats(ctx, box)
		if err == nil {
			all = append(all, stats)
			continue
		}

		// A lock in another schema may just be another service's migration. If the outbox does
		// belong to this service, its forwarder logs the lock.
		if !box.isInStoreSchema && sqlstate.IsLockTimeout(err) {
			continue
		}

		// It's normal to have no access to another service's outbox in a shared schema. But if the
		// role can insert, the outbox is its own and has to be listed.
		if isDenied(err) && t.mayInsert(ctx, box) {
			all = append(all, idempotency.OutboxStats{Name: box.name(), IsUnreadable: true})
		}
		readErrs = append(readErrs, box.readError(err))
	}
	return all, joinReadErrors(readErrs)
}

// readStats measures an outbox's backlog from its first [MaxCounted] messages.
func (t *Tables) readStats(ctx context.Context, box outbox) (idempotency.OutboxStats, error) {
	stats := idempotency.OutboxStats{Name: box.name()}

	var lastInOutbox int64
	err := t.read(ctx, box, t.lastNumber, nil, func(row *sql.Rows) error {
		return row.Scan(&lastInOutbox)
	})
	if err != nil {
		return idempotency.OutboxStats{}, err
	}
	if lastInOutbox == 0 {
		return stats, nil
	}

	var middleCounted, lastCounted int64
	err = t.read(ctx, box, t.firstMessages, []any{MaxCounted}, func(row *sql.Rows) error {
		var storedAt time.Time
		if err := row.Scan(&lastCounted, tables.Timestamp{To: &storedAt}); err != nil {
			return err
		}

		stats.Messages++
		if stats.Messages == 1 || storedAt.Before(stats.Oldest) {
			stats.Oldest = storedAt
		}
		if stats.Messages == MaxCounted/2 {
			middleCounted = lastCounted
		}
		return nil
	})
	if err != nil {
		return idempotency.OutboxStats{}, err
	}

	if stats.Messages >= MaxCounted {
		stats.Messages += estimateUncounted(middleCounted, lastCounted, lastInOutbox)
	}
	return stats, nil
}

// estimateUncounted estimates how many messages follow the first [MaxCounted]. Its arguments are
// message numbers.
//
// The numbers have gaps, left by rollbacks and by ordering keys whose messages have already been
// published. The estimate assumes that the rest of the outbox is as dense as the second half of the
// counted messages. The first half would be a poor sample, because it includes messages that were
// rejected long ago.
func estimateUncounted(middleCounted, lastCounted, lastInOutbox int64) int64 {
	const sampleSize = MaxCounted / 2
	density := sampleSize / float64(lastCounted-middleCounted)
	remainingNumbers := max(lastInOutbox-lastCounted, 0)
	return int64(math.Round(density * float64(remainingNumbers)))
}

// mayInsert reports whether the role is known to have the INSERT privilege on the outbox.
func (t *Tables) mayInsert(ctx context.Context, box outbox) bool {
	if t.insertColumns == "" {
		return box.mayInsert
	}

	// An error counts as no, because MySQL rejects this query if the role has no privileges on the
	// table.
	var hasInsertableColumn bool
	_ = t.read(ctx, box, t.insertColumns, nil, func(*sql.Rows) error {
		hasInsertableColumn = true
		return nil
	})
	return hasInsertableColumn
}

// joinReadErrors is like [errors.Join], except that the result wraps [ErrNoAccess] only if there's no
// other kind of error. Callers tolerate ErrNoAccess, so they would otherwise swallow an outage along
// with it.
func joinReadErrors(errs []error) error {
	var privilegeErr, otherErr error
	for _, err := range errs {
		if errors.Is(err, ErrNoAccess) {
			privilegeErr = errors.Join(privilegeErr, err)
		} else {
			otherErr = errors.Join(otherErr, err)
		}
	}

	if otherErr != nil && privilegeErr != nil {
		privilegeErr = errors.New(privilegeErr.Error())
	}
	return errors.Join(otherErr, privilegeErr)
}
