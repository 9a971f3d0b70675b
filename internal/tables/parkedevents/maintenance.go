package parkedevents

import (
	"context"
	"database/sql"
	"errors"
	"slices"

	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// Maintain implements [parked.Table]. It records a heartbeat to show that an instance is retrying
// the name's events, and repairs queues that are blocked for no reason.
func (t *Table) Maintain(ctx context.Context, name string) error {
	const action = "maintain the parking tables"

	var mayHaveEvents bool
	err := t.transact(ctx, t.tables.Writers, mayBeLost, func(conn tables.Conn) error {
		return conn.Scan(ctx, t.noteServed, []any{name}, &mayHaveEvents)
	})
	if err != nil || !mayHaveEvents {
		return tables.WrapError(action, err)
	}

	retryErr := t.retryProcessed(ctx, name)
	repairErr := t.repairTotals(ctx, name)
	return tables.WrapError(action, errors.Join(retryErr, repairErr))
}

// Heartbeat implements [parked.Table]. It skips names that are locked. If it waited for one name
// while holding the locks on others, a single frozen instance could block them all.
func (t *Table) Heartbeat(ctx context.Context, names []string) (skipped []string, err error) {
	if len(names) == 0 {
		return nil, nil
	}

	var locked []string
	err = t.transact(ctx, t.tables.Writers, mayBeLost, func(conn tables.Conn) (err error) {
		locked, err = t.tryLockNames(ctx, conn, names)
		if err != nil || len(locked) == 0 {
			return err
		}
		return t.saveHeartbeats(ctx, conn, locked)
	})
	if err != nil {
		return nil, tables.WrapError("save this instance's parking heartbeat", err)
	}

	wasLocked := func(name string) bool { return slices.Contains(locked, name) }
	return slices.DeleteFunc(slices.Clone(names), wasLocked), nil
}

// tryLockNames locks and returns the names whose rows exist and aren't locked already.
func (t *Table) tryLockNames(ctx context.Context, conn tables.Conn, names []string) ([]string, error) {
	list, args := inList(names)
	query := t.expand("select name from {schema}idempotency_parked_name where name in " + list +
		" {noLimit} {skipLocked}")
	return tables.QueryAll(ctx, conn, tables.ScanValue[string], query, args...)
}

func (t *Table) saveHeartbeats(ctx context.Context, conn tables.Conn, names []string) error {
	list, args := inList(names)
	statement := t.expand("update {schema}idempotency_parked_name {usePrimaryKey} set served_at = {now} where name in " +
		list + " {noLimit}")
	_, err := conn.ExecContext(ctx, statement, args...)
	return err
}

// retryProcessed retries stuck events that another delivery has processed, so that they finish as
// duplicates. That can happen if the delivery had lost its lease, or if its gate read a snapshot
// from before the event was parked.
func (t *Table) retryProcessed(ctx context.Context, name string) error {
	ids, err := queryPool(ctx, t, tables.ScanValue[int64], t.processed, name)
	if err != nil {
		return err
	}

	isStuck := func(r row) bool { return r.state == parked.Stuck }
	_, err = applyInBatches(ctx, t.retryBatch, eventSet{name: name, ids: ids, filter: isStuck})
	return err
}

// repairTotals recounts a name's events if someone has deleted rows directly, for example to erase
// personal data.
func (t *Table) repairTotals(ctx context.Context, name string) error {
	var isMiscounted bool
	err := t.readOnly(ctx, func(conn tables.Conn) error {
		return conn.Scan(ctx, t.miscount, []any{name, name}, &isMiscounted)
	})
	if err != nil || !isMiscounted {
		return err
	}

	t.tables.Log(ctx).WarnContext(ctx,
		"idempotency: parked events were deleted with SQL, which unblocks later events with the same ordering keys; "+
			"next time, discard the events instead, so that redeliveries are skipped too",
		"name", name, "subscriber", name)

	return t.withNameLock(ctx, name, func(tx nameTx) error {
		if err := tx.recountQueues(ctx); err != nil {
			return err
		}
		return tx.recountName(ctx)
	})
}

// recountQueues corrects the totals of every queue that has lost rows. If a queue has lost its
// head, the next event becomes due.
func (tx nameTx) recountQueues(ctx context.Context) error {
	type queue struct {
		hash  string
		total usage
	}
	scan := func(rows *sql.Rows, q *queue) error {
		return rows.Scan(&q.hash, &q.total.events, &q.total.bytes)
	}

	// Only the head has a nonzero line_events, so the sum is the queue's recorded length.
	query := tx.expand(`select line, count(*), sum(bytes) from {schema}idempotency_parked
		where name = ? and line is not null group by line having count(*) <> sum(line_events) {noLimit}`)
	miscounted, err := tables.QueryAll(ctx, tx.conn, scan, query, tx.name)
	if err != nil {
		return err
	}

	for _, q := range miscounted {
		head, err := tx.findHead(ctx, q.hash)
		if err != nil {
			return err
		}
		if head == nil {
			continue
		}

		if err := tx.promoteOrUpdateHead(ctx, head, q.total); err != nil {
			return err
		}
	}
	return nil
}

// recountName corrects the totals in the name's row.
func (tx nameTx) recountName(ctx context.Context) error {
	const query = "select count(*), coalesce(sum(bytes), 0) from {schema}idempotency_parked where name = ? limit 1"

	var actual usage
	if err := tx.conn.Scan(ctx, tx.expand(query), []any{tx.name}, &actual.events, &actual.bytes); err != nil {
		return err
	}
	return tx.addToNameTotal(ctx, actual.minus(tx.total))
}
