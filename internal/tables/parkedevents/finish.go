package parkedevents

import (
	"context"
	"database/sql"
	"strconv"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// maxFinishBatch limits how many events one transaction finishes, because [Table.Park] has to wait
// for that transaction.
const maxFinishBatch = 32

// finishRequest is one call to [Table.Finish].
type finishRequest struct {
	event parked.Leased

	// nextLease is how long to lease the next event in the queue, or zero not to lease it.
	nextLease time.Duration

	// next is the event that was leased, if any. It's valid only after the transaction has
	// succeeded.
	next *parked.Leased

	// done receives the result of the transaction if another call ran it.
	done chan error
}

// Finish implements [parked.Table].
//
// Finishing an event takes the name's lock, so one transaction per event would cap the retry rate
// of all instances combined. Concurrent calls therefore commit as a group: one becomes the leader,
// and finishes the events of all the calls that are waiting by the time it has the lock.
func (t *Table) Finish(ctx context.Context, e parked.Leased, lease time.Duration) (*parked.Leased, error) {
	c := t.coordinatorFor(e.Name)
	req := &finishRequest{event: e, nextLease: max(lease, 0), done: make(chan error, 1)}

	err := t.finishTogether(ctx, c, req)
	if err != nil && ctx.Err() == nil {
		// The error may have been caused by another call's event or context.
		err = t.finishAlone(ctx, c, req)
	}
	if err != nil {
		return nil, tables.WrapError("delete a parked event", err)
	}
	return req.next, nil
}

// finishTogether hands the request to the current leader or becomes the leader, whichever is
// possible first.
func (t *Table) finishTogether(ctx context.Context, c coordinator, req *finishRequest) error {
	select {
	case <-ctx.Done():
		return ctx.Err()

	case c.finishRequests <- req:
		return req.waitForLeader(ctx)

	case c.finishLock <- struct{}{}:
		defer func() { <-c.finishLock }()
		return t.finishAsLeader(ctx, req, c.finishRequests)
	}
}

// finishAlone finishes the request in a transaction that it shares with no other call.
func (t *Table) finishAlone(ctx context.Context, c coordinator, req *finishRequest) error {
	select {
	case <-ctx.Done():
		return ctx.Err()

	case c.finishLock <- struct{}{}:
		defer func() { <-c.finishLock }()
		return t.withNameLock(ctx, req.event.Name, func(tx nameTx) error {
			return tx.finishBatch(ctx, []*finishRequest{req})
		})
	}
}

func (r *finishRequest) waitForLeader(ctx context.Context) error {
	select {
	case <-ctx.Done():
		return ctx.Err()
	case err := <-r.done:
		return err
	}
}

// finishAsLeader runs one transaction for the caller's own request and for those on the waiting
// channel. The caller must hold [coordinator.finishLock].
func (t *Table) finishAsLeader(ctx context.Context, own *finishRequest, waiting <-chan *finishRequest) error {
	batch := []*finishRequest{own}
	err := t.withNameLock(ctx, own.event.Name, func(tx nameTx) error {
		batch = appendWaiting(batch, waiting)
		return tx.finishBatch(ctx, batch)
	})

	followers := batch[1:]
	for _, req := range followers {
		req.done <- err
	}
	return err
}

// appendWaiting fills the batch with the requests that are already waiting, without blocking.
func appendWaiting(batch []*finishRequest, waiting <-chan *finishRequest) []*finishRequest {
	for len(batch) < maxFinishBatch {
		select {
		case req := <-waiting:
			batch = append(batch, req)
		default:
			return batch
		}
	}
	return batch
}

// finishBatch deletes the batch's events, and leases the events behind them where requested.
func (tx nameTx) finishBatch(ctx context.Context, batch []*finishRequest) error {
	// Clear the results of any earlier transaction that failed.
	for _, req := range batch {
		req.next = nil
	}

	if tx.isPostgreSQL() {
		return tx.finishInOneStatement(ctx, batch)
	}

	finished, err := tx.findFinished(ctx, batch)
	if err != nil || len(finished) == 0 {
		return err
	}

	heads, err := tx.deleteRows(ctx, finished)
	if err != nil {
		return err
	}
	return tx.leaseNewHeads(ctx, batch, finished, heads)
}

// findFinished returns the rows that still hold the batch's events.
func (tx nameTx) findFinished(ctx context.Context, batch []*finishRequest) ([]row, error) {
	ids := make([]int64, len(batch))
	for i, req := range batch {
		ids[i] = req.event.ID
	}
	return tx.findRows(ctx, tx.conn, ids, func(r row) bool { return requestFor(batch, r) != nil })
}

// leaseNewHeads leases the event that followed each finished row, and stores it in that row's
// request. heads is the result of [nameTx.deleteRows].
func (tx nameTx) leaseNewHeads(
	ctx context.Context, batch []*finishRequest, finished []row, heads map[string]int64,
) error {
	type successors struct {
		ids      []int64
		requests []*finishRequest
	}

	byDuration := make(map[time.Duration]successors)
	for _, r := range finished {
		req := requestFor(batch, r)
		headID, hasHead := heads[r.queueHash]
		if hasHead && req.nextLease > 0 {
			group := byDuration[req.nextLease]
			group.ids = append(group.ids, headID)
			group.requests = append(group.requests, req)
			byDuration[req.nextLease] = group
		}
	}

	for duration, group := range byDuration {
		events, err := tx.leaseAndLoad(ctx, group.ids, duration)
		if err != nil {
			return err
		}
		for i, req := range group.requests {
			req.next = &events[i]
		}
	}
	return nil
}

// requestFor returns the first request that finishes the row, or nil. If a lease has expired, two
// workers may finish the same row, and only the first gets the next event.
func requestFor(batch []*finishRequest, r row) *finishRequest {
	for _, req := range batch {
		if r.matchesLease(req.event) {
			return req
		}
	}
	return nil
}

// finishInOneStatement does all the work of [nameTx.finishBatch] with [finishOnPostgreSQL].
func (tx nameTx) finishInOneStatement(ctx context.Context, batch []*finishRequest) error {
	// An ID alone doesn't identify an event, so it's paired with the hash; see [row.matchesLease].
	var ids, hashesWithIDs, leaseMicros []string
	for _, req := range batch {
		id := strconv.FormatInt(req.event.ID, 10)
		ids = append(ids, id)
		hashesWithIDs = append(hashesWithIDs, hashEvent(req.event.Name, req.event.EventID)+id)
		leaseMicros = append(leaseMicros, strconv.FormatInt(req.nextLease.Microseconds(), 10))
	}

	scanIntoRequest := func(rows *sql.Rows) error {
		next := &parked.Leased{}
		var position int // SQL arrays start at 1
		if err := scanLeased(rows, next, &position); err != nil {
			return err
		}
		batch[position-1].next = next
		return nil
	}

	return tables.QueryEach(ctx, tx.conn, scanIntoRequest, tx.finish,
		ids, hashesWithIDs, leaseMicros, tx.name, tx.revision)
}
