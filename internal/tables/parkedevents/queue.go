package parkedevents

import (
	"context"
	"database/sql"
	"slices"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// queueStart is a position before that of every event.
const queueStart = 0

// findHead returns the first row of a queue, or nil if the queue is empty.
func (tx nameTx) findHead(ctx context.Context, queueHash string) (*row, error) {
	return findRow(ctx, tx.conn, tx.readFirst, queueHash, queueStart)
}

// promoteOrUpdateHead saves a queue's totals in its first row. If that row was waiting behind
// another until now, it also becomes due.
func (tx nameTx) promoteOrUpdateHead(ctx context.Context, head *row, total usage) error {
	if head.state == parked.Behind {
		return tx.promoteOrUpdateHeads(ctx, []row{{id: head.id, queueTotal: total}})
	}

	// Parking an event behind another takes this path, so its statement is prebuilt.
	return tx.exec(ctx, tx.setTotals, total.events, total.bytes, head.id)
}

// deleteRows deletes rows, which must be ordered oldest first, and updates their queues and the
// name's totals. It returns the ID of the remaining head of each affected queue that still has
// events, by queue hash.
func (tx nameTx) deleteRows(ctx context.Context, rows []row) (map[string]int64, error) {
	if err := tx.execOnRows(ctx, rows, "delete from {schema}idempotency_parked"); err != nil {
		return nil, err
	}

	heads, err := tx.shrinkQueues(ctx, rows...)
	if err != nil {
		return nil, err
	}

	var freedBytes int64
	for _, r := range rows {
		freedBytes += r.bytes
	}

	// The statement takes the count twice: to tell whether any events remain, and to subtract it.
	if err := tx.exec(ctx, tx.subtractUsage, len(rows), len(rows), freedBytes, tx.name); err != nil {
		return nil, err
	}
	return heads, nil
}

// shrinkQueues updates the heads of the queues that rows were removed from, in at most two
// statements. It takes the same rows and has the same result as [nameTx.deleteRows].
func (tx nameTx) shrinkQueues(ctx context.Context, removed ...row) (map[string]int64, error) {
	var oldest []row // of each queue
	deltas := make(map[string]usage)
	for _, r := range removed {
		delta, isKnown := deltas[r.queueHash]
		if !isKnown {
			oldest = append(oldest, r)
		}

		// Only the head carries totals. If it was removed, delta is what's left of the queue, and
		// the new head starts from zero. Otherwise delta is negative, and reduces the head's
		// totals.
		deltas[r.queueHash] = delta.plus(r.queueTotal).minus(usage{events: 1, bytes: r.bytes})
	}
	oldest = slices.DeleteFunc(oldest, func(r row) bool { return deltas[r.queueHash].events == 0 })

	heads, err := tx.findRemainingHeads(ctx, oldest)
	if err != nil || len(heads) == 0 {
		return nil, err
	}

	headIDs := make(map[string]int64)
	for i, head := range heads {
		heads[i].queueTotal = head.queueTotal.plus(deltas[head.queueHash])
		headIDs[head.queueHash] = head.id
	}
	return headIDs, tx.promoteOrUpdateHeads(ctx, heads)
}

// findRemainingHeads takes the oldest removed row of some queues, and returns their heads. Those
// have only their id, queueHash and queueTotal.
func (tx nameTx) findRemainingHeads(ctx context.Context, removed []row) ([]row, error) {
	if len(removed) == 0 {
		return nil, nil
	}

	var args []any
	for _, r := range removed {
		// Searching from the old head's position skips the dead index entries of rows deleted
		// before it.
		after := int64(queueStart)
		if r.state != parked.Behind {
			after = r.position
		}
		args = append(args, r.queueHash, after)
	}

	// As a correlated subquery, this would make MySQL sort each whole queue.
	const selectHead = `select * from (select id, line, line_events, line_bytes from {schema}idempotency_parked {useIndex line}
		where line = ? and place > ? order by place limit 1) head`
	query := tx.expand(selectHead + strings.Repeat(" union all "+selectHead, len(removed)-1) + " {noLimit}")

	scan := func(rows *sql.Rows, r *row) error {
		return rows.Scan(&r.id, &r.queueHash, &r.queueTotal.events, &r.queueTotal.bytes)
	}
	return tables.QueryAll(ctx, tx.conn, scan, query, args...)
}

// promoteOrUpdateHeads is [nameTx.promoteOrUpdateHead] for rows that have their new totals.
func (tx nameTx) promoteOrUpdateHeads(ctx context.Context, heads []row) error {
	var eventArgs, byteArgs []any
	for _, head := range heads {
		eventArgs = append(eventArgs, head.id, head.queueTotal.events)
		byteArgs = append(byteArgs, head.id, head.queueTotal.bytes)
	}
	list, ids := inListFunc(heads, func(r row) any { return r.id })

	// The ELSE branches tell PostgreSQL the parameters' types. The state comes last, because MySQL
	// evaluates assignments from left to right.
	byID := "case id" + strings.Repeat(" when ? then ?", len(heads))
	statement := tx.expand(`update {schema}idempotency_parked {usePrimaryKey}
		set line_events = ` + byID + ` else line_events end, line_bytes = ` + byID + ` else line_bytes end,
			due_at = case state when 'behind' then {now} else due_at end, joined = case state when 'behind' then ? else joined end,
			state = case state when 'behind' then 'retrying' else state end
		where id in ` + list + " {noLimit}")
	return tx.exec(ctx, statement, slices.Concat(eventArgs, byteArgs, []any{tx.revision}, ids)...)
}
