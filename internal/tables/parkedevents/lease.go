package parkedevents

import (
	"context"
	"database/sql"
	"slices"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// leaseRequest says which events to lease, and for how long.
type leaseRequest struct {
	name     string
	limit    int
	duration time.Duration

	// query finds the candidates and returns the columns for [scanCandidate]. Its arguments are the
	// name, then filterArgs, then the limit.
	query      string
	filterArgs []any
}

func (r leaseRequest) queryArgs() []any {
	return slices.Concat([]any{r.name}, r.filterArgs, []any{r.limit})
}

// Lease implements [parked.Table].
func (t *Table) Lease(ctx context.Context, name string, limit int, lease time.Duration) ([]parked.Leased, error) {
	return t.findAndLease(ctx, leaseRequest{name: name, limit: limit, duration: lease, query: t.due})
}

// findAndLease leases the events that the request's query finds. It first runs the query without
// the name's lock, so that it writes nothing when there's nothing to lease.
func (t *Table) findAndLease(ctx context.Context, req leaseRequest) ([]parked.Leased, error) {
	const action = "lease parked events"

	// An error doesn't matter once there are candidates, since the query runs again under the lock.
	candidates, err := queryPool(ctx, t, scanCandidate, req.query, req.queryArgs()...)
	if len(candidates) == 0 {
		return nil, tables.WrapError(action, err)
	}

	// If we asked for more events than are due, the query would keep scanning while other
	// transactions wait for the lock.
	req.limit = len(candidates)

	var leased []parked.Leased
	err = t.withNameLock(ctx, req.name, func(tx nameTx) (err error) {
		leased, err = tx.leaseCandidates(ctx, req)
		return err
	})
	if err == nil {
		return leased, nil
	}

	// If COMMIT got no response, the leases may exist, and would count as crashes if they expired
	// unused. So we return the events anyway. If the leases don't exist, the claims still keep the
	// retries safe.
	reachedCommit := len(leased) > 0
	if reachedCommit && !isServerError(err) {
		return leased, nil
	}
	return nil, tables.WrapError(action, err)
}

// leaseCandidates runs the request's query under the lock, and leases the events that may run
// together. It returns no events if it fails.
func (tx nameTx) leaseCandidates(ctx context.Context, req leaseRequest) ([]parked.Leased, error) {
	candidates, err := tables.QueryAll(ctx, tx.conn, scanCandidate, req.query, req.queryArgs()...)
	if err != nil || len(candidates) == 0 {
		return nil, err
	}

	var ids []int64
	for _, c := range runnableTogether(candidates) {
		ids = append(ids, c.ID)
	}
	return tx.leaseAndLoad(ctx, ids, req.duration)
}

// runnableTogether narrows a non-empty list of candidates to those that may be retried at the same
// time.
func runnableTogether(candidates []parked.Leased) []parked.Leased {
	// A probe stays within one error group, because its success says nothing about the next group.
	// The candidates for ordinary retries all have an empty group.
	group := candidates[0].Group
	events := slices.DeleteFunc(candidates, func(e parked.Leased) bool { return e.Group != group })

	// An event that may crash the process runs alone, so that no other event shares the blame.
	if i := slices.IndexFunc(events, parked.Leased.MayCrash); i >= 0 {
		return events[i : i+1]
	}
	return events
}

// leaseAndLoad leases the events with the given IDs, and returns them in the same order.
func (tx nameTx) leaseAndLoad(ctx context.Context, ids []int64, duration time.Duration) ([]parked.Leased, error) {
	chunkSize := len(ids)
	if tx.conn.IsVitess() {
		// Several messages together could exceed a Vitess tablet's limit on the size of a result.
		chunkSize = 1
	}

	events := make([]parked.Leased, 0, len(ids))
	for chunk := range slices.Chunk(ids, chunkSize) {
		if err := tx.startLeases(ctx, chunk, duration); err != nil {
			return nil, err
		}

		loaded, err := tx.loadLeased(ctx, chunk)
		if err != nil {
			return nil, err
		}
		events = append(events, loaded...)
	}
	return events, nil
}

func (tx nameTx) startLeases(ctx context.Context, ids []int64, duration time.Duration) error {
	list, idArgs := inList(ids)
	statement := tx.expand(`update {schema}idempotency_parked {usePrimaryKey} set held_until = {now} + ?, leases = leases + 1 where id in ` +
		list + " {noLimit}")
	args := append([]any{duration.Microseconds()}, idArgs...)
	return tx.exec(ctx, statement, args...)
}

// loadLeased returns the events with the given IDs, in the same order.
func (tx nameTx) loadLeased(ctx context.Context, ids []int64) ([]parked.Leased, error) {
	list, idArgs := inList(ids)
	query := tx.expand(selectLeased + " from {schema}idempotency_parked {usePrimaryKey} where id in " + list +
		" {noLimit}")
	scan := func(rows *sql.Rows, e *parked.Leased) error {
		return scanLeased(rows, e)
	}

	found, err := tables.QueryAll(ctx, tx.conn, scan, query, idArgs...)
	if err != nil {
		return nil, err
	}
	if len(found) < len(ids) {
		return nil, sql.ErrNoRows
	}

	events := make([]parked.Leased, len(ids))
	for _, e := range found {
		events[slices.Index(ids, e.ID)] = e
	}
	return events, nil
}

// scanCandidate scans just enough of an event to decide whether to lease it.
func scanCandidate(rows *sql.Rows, e *parked.Leased) error {
	return rows.Scan(&e.ID, &e.Abandoned, &e.Group)
}

// scanLeased scans the columns of [selectLeased] into e, and any that follow into extra.
func scanLeased(rows *sql.Rows, e *parked.Leased, extra ...any) error {
	var (
		uuid                      string
		metadata, payload         []byte
		waitedMicros, dueInMicros int64
	)
	columns := []any{
		&e.ID,
		&e.Name,
		&e.SubscriberID,
		&e.EventID,
		&e.Group,
		&e.Attempts,
		&e.Failures,
		&e.Abandoned,
		&e.IsAside,
		&e.DespiteClaim,
		&waitedMicros,
		&dueInMicros,
		&tables.Bytes{To: &e.Fingerprint},
		&tables.Text{To: &e.Topic},
		&tables.Text{To: &e.Key},
		&tables.Text{To: &uuid},
		&tables.Bytes{To: &e.Context},
		&tables.Bytes{To: &metadata},
		&tables.Bytes{To: &payload},
	}
	if err := rows.Scan(append(columns, extra...)...); err != nil {
		return err
	}

	e.Waited = time.Duration(waitedMicros) * time.Microsecond
	e.DueIn = time.Duration(dueInMicros) * time.Microsecond
	e.Message = message.NewMessage(uuid, payload)
	return tables.DecodeMetadata(metadata, e.Message)
}

// isServerError reports whether err is a response from the database, as opposed to a timeout or a
// broken connection.
func isServerError(err error) bool {
	return sqlstate.Of(err) != "" || drivers.SQLiteCode(err) != 0
}
