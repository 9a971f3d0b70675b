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
// estimated, since a million messages take up more than a gigabyte. Delayed messages are counted up
// to the same limit, but not estimated, because they don't leave in the order of their IDs.
const MaxCounted = 10000

// ListReadable returns statistics for each readable outbox, sorted by name. It skips an outbox in
// another schema if that schema has its own claims table or the role can't read the outbox, since
// it then belongs to another service.
//
// If some outboxes can't be read, ListReadable returns the rest along with an error that names the
// failed ones. The error wraps [ErrNoAccess] if missing privileges are the only cause.
//
// If only an outbox's delayed or set-aside messages can't be read, the outbox is returned with
// Delayed.IsUnreadable or IsSetAsideUnreadable set.
func (t *Tables) ListReadable(ctx context.Context) ([]idempotency.OutboxStats, error) {
	report, err := t.collectStats(ctx)
	if err != nil {
		return nil, err
	}

	readable := slices.DeleteFunc(report.stats, func(stats idempotency.OutboxStats) bool { return stats.IsUnreadable })
	return readable, report.err()
}

// ListOutboxes implements [idempotency.OutboxLister]. Unlike [Tables.ListReadable], it doesn't
// treat a missing privilege as an error. An outbox that the role can write to but not read is
// returned with IsUnreadable set.
func (t *Tables) ListOutboxes(ctx context.Context) ([]idempotency.OutboxStats, error) {
	report, err := t.collectStats(ctx)
	if err != nil {
		return nil, err
	}
	if report.otherErr != nil {
		return report.stats, report.err()
	}
	return report.stats, nil
}

// statsReport holds the outcome of reading every outbox.
type statsReport struct {
	stats []idempotency.OutboxStats

	// privilegeErr joins the failures that wrap [ErrNoAccess], and otherErr joins the rest.
	privilegeErr error
	otherErr     error
}

func (r *statsReport) addError(err error) {
	if errors.Is(err, ErrNoAccess) {
		r.privilegeErr = errors.Join(r.privilegeErr, err)
	} else {
		r.otherErr = errors.Join(r.otherErr, err)
	}
}

// addSideError records err, which may be nil, if it suggests an outage. A missing privilege doesn't,
// and neither does a lock that may belong to another service's migration.
func (r *statsReport) addSideError(table outbox, kind string, err error) {
	isLockedElsewhere := !table.isInStoreSchema && sqlstate.IsLockTimeout(err)
	if err != nil && !isDenied(err) && !isLockedElsewhere {
		r.addError(tables.WrapError("read the "+kind+" messages in "+table.name(), err))
	}
}

// err joins all the failures. The result wraps [ErrNoAccess] only if there's no other kind, because
// callers tolerate ErrNoAccess and would swallow an outage along with it.
func (r *statsReport) err() error {
	if r.otherErr != nil && r.privilegeErr != nil {
		return errors.Join(r.otherErr, errors.New(r.privilegeErr.Error()))
	}
	return errors.Join(r.otherErr, r.privilegeErr)
}

// collectStats reads the statistics of every outbox. It fails only if it can't discover the
// outboxes, and records any later failure in the report.
func (t *Tables) collectStats(ctx context.Context) (statsReport, error) {
	boxes, err := t.discover(ctx)
	if err != nil {
		return statsReport{}, err
	}

	var report statsReport
	for _, box := range boxes {
		stats, err := t.readStats(ctx, box)
		if err == nil {
			report.stats = append(report.stats, stats)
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
			report.stats = append(report.stats, idempotency.OutboxStats{Name: box.name(), IsUnreadable: true})
		}
		if !box.isRuledOutBy(err) {
			report.addError(box.readError(err))
		}
	}

	t.addSideStats(ctx, boxes, &report)
	return report, nil
}

// addSideStats fills in the delayed and set-aside messages of the report's readable outboxes.
func (t *Tables) addSideStats(ctx context.Context, boxes []outbox, report *statsReport) {
	// Each locked table costs a second. Leave the caller half of its time, or it would give up and
	// lose the outboxes' own figures too.
	if deadline, ok := ctx.Deadline(); ok {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, time.Until(deadline)/2)
		defer cancel()
	}

	for _, box := range boxes {
		i := slices.IndexFunc(report.stats, func(s idempotency.OutboxStats) bool { return s.Name == box.name() })
		if i < 0 || report.stats[i].IsUnreadable {
			continue
		}
		stats := &report.stats[i]

		var err error
		if stats.SetAside, err = t.countAside(ctx, box.aside()); err != nil && !isMissing(err) {
			stats.IsSetAsideUnreadable = true
			report.addSideError(box.aside(), "set-aside", err)
		}

		if box.delayed == nil {
			continue
		}
		if delayed, err := t.readDelayedStats(ctx, *box.delayed); !isMissing(err) {
			stats.Delayed = &delayed
			report.addSideError(*box.delayed, "delayed", err)
		}
	}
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
