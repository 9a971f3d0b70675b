package parkedevents

import (
	"context"
	"database/sql"
	"slices"
	"strconv"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// maxFinished bounds the events that one transaction deletes, because parking waits for it.
const maxFinished = 32

// finishing is one call of [Table.Finish].
type finishing struct {
	parked.Leased
	lease time.Duration
	// next is valid once done has delivered nil.
	next *parked.Leased
	done chan error
}

// Finish implements [parked.Table]. Workers share a transaction, or the row of their name would bound the rate of all instances.
func (p *Table) Finish(ctx context.Context, e parked.Leased, lease time.Duration) (*parked.Leased, error) {
	q := p.queueOf(e.Name)
	f := &finishing{Leased: e, lease: max(lease, 0), done: make(chan error, 1)}
	err := p.finishIn(ctx, q, f)
	// The event or the context of another worker may have caused the error, so the second try shares nothing.
	if err != nil && ctx.Err() == nil {
		err = p.finishIn(ctx, queue{leader: q.leader}, f)
	}
	if err != nil {
		return nil, tables.Describe("delete a parked event", err)
	}
	return f.next, nil
}

// finishIn hands f to the leader, or becomes the leader.
func (p *Table) finishIn(ctx context.Context, q queue, f *finishing) error {
	select {
	case <-ctx.Done():
		return ctx.Err()
	case q.waiting <- f:
		select {
		case <-ctx.Done():
			return ctx.Err()
		case err := <-f.done:
			return err
		}
	case q.leader <- struct{}{}:
		defer func() { <-q.leader }()
	}
	all := []*finishing{f}
	err := p.withLock(ctx, f.Name, func(t nameTx) error {
		all = q.addWaiting(all)
		for _, f := range all {
			f.next = nil
		}
		if p.finish != "" {
			return t.finishAtOnce(ctx, all)
		}
		return t.finishInSteps(ctx, all)
	})
	for _, other := range all[1:] {
		other.done <- err
	}
	return err
}

func (q queue) addWaiting(all []*finishing) []*finishing {
	for len(all) < maxFinished {
		select {
		case f := <-q.waiting:
			all = append(all, f)
		default:
			return all
		}
	}
	return all
}

// finishAtOnce is [nameTx.finishInSteps] in one statement.
func (t nameTx) finishAtOnce(ctx context.Context, all []*finishing) error {
	var ids, events, leases []string
	for _, f := range all {
		id := strconv.FormatInt(f.ID, 10)
		ids, events = append(ids, id), append(events, hashOf(f.Name, f.EventID)+id)
		leases = append(leases, strconv.FormatInt(f.lease.Microseconds(), 10))
	}
	_, err := queryAll(ctx, t.conn, func(rows *sql.Rows, next *parked.Leased) error {
		var position int
		err := scanLeased(rows, next, &position)
		if err == nil {
			all[position-1].next = next
		}
		return err
	}, t.finish, ids, events, leases, t.name, t.revision)
	return err
}

func (t nameTx) finishInSteps(ctx context.Context, all []*finishing) error {
	// If a lease has expired, two workers may finish one row. Only the first gets the next event.
	indexOf := func(r row) int { return slices.IndexFunc(all, func(f *finishing) bool { return r.is(f.Leased) }) }
	c := choice{applies: func(r row) bool { return indexOf(r) >= 0 }}
	for _, f := range all {
		c.ids = append(c.ids, f.ID)
	}
	gone, err := t.chosen(ctx, t.conn, c)
	if len(gone) == 0 || err != nil {
		return err
	}
	firsts, err := t.removeAll(ctx, gone)
	byLease := make(map[time.Duration][]*parked.Leased)
	for _, r := range gone {
		if f, first := all[indexOf(r)], firsts[r.line]; first != nil && f.lease > 0 {
			f.next = &parked.Leased{ID: first.id}
			byLease[f.lease] = append(byLease[f.lease], f.next)
		}
	}
	for lease, events := range byLease {
		if err == nil {
			err = t.lease(ctx, events, lease)
		}
	}
	return err
}
