// Package failurelog stores the last error of each failed event, for operators.
package failurelog

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/migrations"
)

// Deleting the errors of processed events ends even for a reader without a deadline. The next one continues after the last batch.
const (
	settleTimeout = 30 * time.Second
	settleBatch   = 50
)

// Table holds the failures of a store. It is safe for concurrent use.
type Table struct {
	Statements
	tables *tables.Tables
	// isKnown says that the table was seen to exist.
	isKnown atomic.Bool
}

var _ idempotency.FailureLog = (*Table)(nil)

// New returns the failures in tables of a version.
func New(t *tables.Tables, version int) (*Table, error) {
	s, err := tables.Build(t, nil, tables.Choose(t.Dialect, postgreSQLStatements, mySQLStatements, sqliteStatements))
	log := &Table{Statements: s, tables: t}
	log.isKnown.Store(version >= migrations.FailuresVersion)
	return log, err
}

// On returns the failures on a shard of [tables.Tables.EachShard].
func (t *Table) On(shard *tables.Tables) *Table {
	if shard == t.tables {
		return t
	}
	log := &Table{Statements: t.Statements, tables: shard}
	log.isKnown.Store(true)
	return log
}

// Exists reports whether the migration has made the table. Until then, it asks the database each time, so that a migration
// needs no restart. The caller must not hold a connection.
func (t *Table) Exists(ctx context.Context) (bool, error) {
	if t.isKnown.Load() {
		return true, nil
	}
	err := t.tables.Access(func(db *sql.DB) error {
		version, err := migrations.Store.Version(ctx, t.tables, db)
		if version >= migrations.FailuresVersion {
			t.isKnown.Store(true)
		}
		return err
	})
	return err == nil && t.isKnown.Load(), err
}

// errNoFailureTable takes the place of an empty list, which would say that no event has failed.
var errNoFailureTable = fmt.Errorf("%w: the tables are too old to keep them; run Migrate, or apply the file of idempotency write-migrations", errors.ErrUnsupported)

// SaveFailure implements [idempotency.FailureLog].
func (t *Table) SaveFailure(ctx context.Context, e idempotency.FailedEvent) error {
	if exists, err := t.Exists(ctx); !exists {
		return tables.Describe("save why an event failed", err)
	}
	err := t.tables.Write(ctx, func(conn tables.Conn) error { return t.upsertFailure(ctx, conn, e) })
	if err == nil {
		err = t.dropExcessFailures(ctx, e.SubscriberID)
	}
	return tables.Describe("save why an event failed", err)
}

// Failed implements [idempotency.FailureLog]. The event ID may lack its shard key. If a shard is down, the answers of the others come
// with an error.
func (t *Table) Failed(ctx context.Context, eventID string, limit int) (events []idempotency.FailedEvent, err error) {
	if t.tables.Sharding == nil {
		return t.list(ctx, eventID, limit)
	}
	err = t.tables.EachShard(ctx, func(shard *tables.Tables) error {
		some, err := t.On(shard).list(ctx, eventID, limit)
		events = append(events, some...)
		return err
	})
	slices.SortStableFunc(events, func(a, b idempotency.FailedEvent) int { return b.FailedAt.Compare(a.FailedAt) })
	return events[:max(0, min(limit, len(events)))], err
}

func (t *Table) list(ctx context.Context, eventID string, limit int) (events []idempotency.FailedEvent, err error) {
	if exists, err := t.Exists(ctx); !exists {
		return nil, tables.Describe("list failed events", cmp.Or(err, errNoFailureTable))
	}
	err = t.tables.Read(ctx, t.failed, []any{eventID, limit}, func(rows *sql.Rows) error {
		for rows.Next() {
			var e idempotency.FailedEvent
			var outcome string
			if err := rows.Scan(&e.SubscriberID, &e.EventID, &e.Topic, &outcome, &e.Error, tables.Timestamp{To: &e.FailedAt}, &e.Times); err != nil {
				return err
			}
			for e.Outcome = idempotency.Failed; e.Outcome < idempotency.Conflict && e.Outcome.String() != outcome; {
				e.Outcome++
			}
			events = append(events, e)
		}
		return rows.Err()
	})
	if err == nil {
		// The list is right in any case, and its reader may lack the privilege to delete.
		if err := t.deleteSettledFailures(ctx, eventID); err != nil {
			t.tables.Log(ctx).DebugContext(ctx, "idempotency: errors of processed events are still stored", "error", err)
		}
	}
	return events, tables.Describe("list failed events", err)
}

// ForgetFailure implements [idempotency.FailureLog].
func (t *Table) ForgetFailure(ctx context.Context, key idempotency.Key) (existed bool, err error) {
	if exists, err := t.Exists(ctx); !exists {
		return false, tables.Describe("forget why an event failed", err)
	}
	err = t.tables.Write(ctx, func(conn tables.Conn) error {
		deleted, err := tables.Affected(conn.ExecContext(ctx, t.forgetFailure, key.SubscriberID, key.EventID))
		existed = deleted > 0
		return err
	})
	return existed && err == nil, tables.Describe("forget why an event failed", err)
}

// ForgetIn deletes the failure of an event in the transaction of conn. The table must exist.
func (t *Table) ForgetIn(ctx context.Context, conn tables.Conn, key idempotency.Key) error {
	_, err := conn.ExecContext(ctx, t.forgetFailure, key.SubscriberID, key.EventID)
	return err
}

// Purge deletes the old failures of a subscriber.
func (t *Table) Purge(ctx context.Context, subscriberID string, olderThan time.Duration) error {
	exists, err := t.Exists(ctx)
	if exists {
		err = t.tables.Write(ctx, func(conn tables.Conn) error {
			_, err := conn.ExecContext(ctx, t.purgeFailures, subscriberID, olderThan.Seconds())
			return err
		})
	}
	return tables.Describe("purge errors", err)
}

func (t *Table) upsertFailure(ctx context.Context, conn tables.Conn, e idempotency.FailedEvent) error {
	_, err := conn.ExecContext(ctx, t.saveFailure, e.SubscriberID, e.EventID, e.Topic, e.Outcome.String(), e.Error)
	return err
}

// dropExcessFailures deletes the oldest failures of a full list, and counts those whose events are not processed.
func (t *Table) dropExcessFailures(ctx context.Context, subscriberID string) error {
	query := excessFailures
	if t.tables.Sharding != nil {
		query = shardedExcessFailures
	}
	excess, err := t.readFailureRows(ctx, query, subscriberID, OverflowID)
	for i := 0; i < len(excess) && err == nil; i++ {
		// Each row needs its own transaction, or events that fail at the same time would deadlock.
		err = t.tables.Write(ctx, func(conn tables.Conn) error {
			deleted, err := tables.Affected(conn.ExecContext(ctx, t.forgetFailure, subscriberID, excess[i].EventID))
			if err != nil || deleted == 0 || excess[i].isSettled {
				return err
			}
			return t.upsertFailure(ctx, conn, Overflow(subscriberID))
		})
	}
	return err
}

// deleteSettledFailures deletes the errors of processed events, because they may quote personal data.
func (t *Table) deleteSettledFailures(ctx context.Context, eventID string) error {
	ctx, cancel := context.WithTimeout(ctx, settleTimeout)
	defer cancel()
	settled, err := t.readFailureRows(ctx, settledFailures, eventID)
	if err != nil {
		return err
	}
	for batch := range slices.Chunk(settled, settleBatch) {
		err := t.tables.Write(ctx, func(conn tables.Conn) (err error) {
			for i := 0; i < len(batch) && err == nil; i++ {
				// A conflict may have replaced the row since it was read.
				_, err = conn.ExecContext(ctx, t.forgetFailure+` and outcome <> 'conflict'`, batch[i].SubscriberID, batch[i].EventID)
			}
			return err
		})
		if err != nil {
			return err
		}
	}
	return nil
}

type failureRow struct {
	idempotency.Key
	// isSettled reports whether the event was processed after all.
	isSettled bool
}

func (t *Table) readFailureRows(ctx context.Context, query string, args ...any) (found []failureRow, err error) {
	err = t.tables.Read(ctx, tables.In(t.tables.Schema)(query), args, func(rows *sql.Rows) error {
		for rows.Next() {
			var row failureRow
			if err := rows.Scan(&row.SubscriberID, &row.EventID, &row.isSettled); err != nil {
				return err
			}
			found = append(found, row)
		}
		return rows.Err()
	})
	return found, err
}
