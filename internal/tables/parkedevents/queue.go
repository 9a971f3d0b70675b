package parkedevents

import (
	"context"

	"github.com/watermill-idempotency/idempotency/internal/parked"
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
		return tx.exec(ctx, tx.promote, total.events, total.bytes, tx.revision, head.id)
	}
	return tx.exec(ctx, tx.setTotals, total.events, total.bytes, head.id)
}

// deleteRows deletes rows, which must be ordered oldest first, and updates their queues and the
// name's totals. It returns the remaining head of each affected queue that still has events, by
// queue hash.
func (tx nameTx) deleteRows(ctx context.Context, rows []row) (map[string]*row, error) {
	if err := tx.execOnRows(ctx, rows, "delete from {schema}idempotency_parked"); err != nil {
		return nil, err
	}

	var freedBytes int64
	byQueue := make(map[string][]row)
	for _, r := range rows {
		freedBytes += r.bytes
		byQueue[r.queueHash] = append(byQueue[r.queueHash], r)
	}

	heads := make(map[string]*row)
	for queueHash, removed := range byQueue {
		head, err := tx.shrinkQueue(ctx, removed...)
		if err != nil {
			return nil, err
		}
		if head != nil {
			heads[queueHash] = head
		}
	}

	// The statement takes the count twice: to tell whether any events remain, and to subtract it.
	if err := tx.exec(ctx, tx.subtractUsage, len(rows), len(rows), freedBytes, tx.name); err != nil {
		return nil, err
	}
	return heads, nil
}

// shrinkQueue updates the head of a queue after rows were removed from it. There must be at least
// one row. It returns the head, or nil if the queue is now empty.
func (tx nameTx) shrinkQueue(ctx context.Context, removed ...row) (*row, error) {
	// Only the head carries totals. If it was removed, delta is what's left of the queue, and the
	// new head starts from zero. Otherwise delta is negative, and reduces the head's totals.
	var delta usage
	for _, r := range removed {
		delta = delta.plus(r.queueTotal).minus(usage{events: 1, bytes: r.bytes})
	}
	if delta.events == 0 {
		return nil, nil
	}

	// Searching from the old head's position skips the dead index entries of rows deleted before
	// it.
	oldest := removed[0]
	after := int64(queueStart)
	if oldest.state != parked.Behind {
		after = oldest.position
	}

	head, err := findRow(ctx, tx.conn, tx.readFirst, oldest.queueHash, after)
	if err != nil || head == nil {
		return nil, err
	}
	if err := tx.promoteOrUpdateHead(ctx, head, head.queueTotal.plus(delta)); err != nil {
		return nil, err
	}
	return head, nil
}
