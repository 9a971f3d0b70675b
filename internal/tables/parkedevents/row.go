package parkedevents

import (
	"context"
	"database/sql"
	"fmt"
	"slices"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// row is the bookkeeping part of a row in idempotency_parked, without the message.
type row struct {
	id        int64
	name      string
	eventHash string
	bytes     int64
	state     parked.State
	claim     idempotency.Claim

	// queueHash (the column "line") identifies the event's queue. It's empty if the event belongs
	// to none.
	queueHash string

	// position (the column "place") orders the queue. It's the name's revision when the event was
	// parked, unless [Table.RunFirst] has moved the event.
	position int64

	// queueTotal is the usage of the whole queue if this row is its head, and zero if the row is
	// behind another. A row that belongs to no queue counts only itself.
	queueTotal usage

	// group is the event's [errorGroup].
	group string

	// joinedRevision is the name's revision when the event joined that group or became the head of
	// its queue, whichever was later; see [groupToken].
	joinedRevision int64

	// hadNoID reports whether the event was parked without an event ID, and a retry has saved one
	// since.
	hadNoID bool
}

// scanRow scans the columns of [selectRows].
func scanRow(rows *sql.Rows, r *row) error {
	return rows.Scan(
		&r.id,
		&r.name,
		&r.queueHash,
		&r.position,
		&r.queueTotal.events,
		&r.queueTotal.bytes,
		&r.bytes,
		&r.eventHash,
		&r.state,
		&r.group,
		&r.joinedRevision,
		&r.claim.SubscriberID,
		&r.claim.EventID,
		tables.Text{To: &r.claim.Topic},
		tables.Bytes{To: &r.claim.Fingerprint},
		&r.hadNoID,
	)
}

// matchesLease reports whether the row still holds the leased event, at the head of its queue.
//
// Comparing IDs isn't enough, because a crash or failover can undo the latest commits. The database
// may then reuse the ID for another event, or bring back an event that was ahead of this one.
func (r row) matchesLease(e parked.Leased) bool {
	return r.id == e.ID && r.eventHash == hashEvent(e.Name, e.EventID) && r.state != parked.Behind
}

// findRow runs a query for the columns of [selectRows], and returns the first row or nil.
func findRow(ctx context.Context, conn tables.Conn, query string, args ...any) (*row, error) {
	rows, err := tables.QueryAll(ctx, conn, scanRow, query, args...)
	if err != nil || len(rows) == 0 {
		return nil, err
	}
	return &rows[0], nil
}

// findRows returns the rows with the given IDs that still exist and pass the filter, oldest first.
func (t *Table) findRows(ctx context.Context, conn tables.Conn, ids []int64, filter func(row) bool) ([]row, error) {
	list, args := inList(ids)
	query := t.expand(selectRows + "{usePrimaryKey} where id in " + list + " order by id {noLimit}")
	rows, err := tables.QueryAll(ctx, conn, scanRow, query, args...)
	if err != nil {
		return nil, err
	}
	return slices.DeleteFunc(rows, func(r row) bool { return !filter(r) }), nil
}

// usage is an amount of parking space, either used or allowed.
type usage struct {
	events int64
	bytes  int64
}

func (u usage) plus(other usage) usage {
	return usage{events: u.events + other.events, bytes: u.bytes + other.bytes}
}

func (u usage) minus(other usage) usage {
	return usage{events: u.events - other.events, bytes: u.bytes - other.bytes}
}

// checkLimit returns [parked.ErrFull] if u exceeds limit, in which zero means unlimited. The error
// names owner as the one whose limit it is.
func (u usage) checkLimit(owner string, limit usage) error {
	if limit.events > 0 && u.events > limit.events {
		return fmt.Errorf("%w: %s has reached its limit of %d events", parked.ErrFull, owner, limit.events)
	}
	if limit.bytes > 0 && u.bytes > limit.bytes {
		return fmt.Errorf("%w: %s has reached its limit of %d bytes", parked.ErrFull, owner, limit.bytes)
	}
	return nil
}
