package parkedevents

import (
	"cmp"
	"context"
	"database/sql"
	"fmt"
	"slices"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/fault"
	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// Poll implements [parked.Table].
func (p *Table) Poll(ctx context.Context) ([]parked.Backlog, error) {
	scan := func(rows *sql.Rows, b *parked.Backlog) error {
		var isRetryDue, isProbeDue sql.NullBool
		err := rows.Scan(&b.Name, &b.Events, &b.IsServed, &isRetryDue, &isProbeDue)
		b.IsDue, b.HasRetrying = isRetryDue.Bool || isProbeDue.Bool, isRetryDue.Valid
		return err
	}
	backlogs, err := readAll(ctx, p, scan, p.poll, parked.ServeTimeout.Microseconds())
	return backlogs, tables.Describe("look for parked events", err)
}

// Lease implements [parked.Table].
func (p *Table) Lease(ctx context.Context, name string, limit int, lease time.Duration) ([]parked.Leased, error) {
	return p.leaseFound(ctx, name, lease, p.due, name, limit)
}

// Probe implements [parked.Table].
func (p *Table) Probe(ctx context.Context, name, afterGroup string, limit int, lease time.Duration) ([]parked.Leased, error) {
	return p.leaseFromNextGroup(ctx, name, afterGroup, lease, p.probe, limit)
}

// ProbeRetrying implements [parked.Table].
func (p *Table) ProbeRetrying(ctx context.Context, name, afterGroup string, limit int, d, lease time.Duration) ([]parked.Leased, error) {
	return p.leaseFromNextGroup(ctx, name, afterGroup, lease, p.probeRetrying, d.Microseconds(), limit)
}

// leaseFromNextGroup begins again with the first group if none follows afterGroup.
func (p *Table) leaseFromNextGroup(ctx context.Context, name, afterGroup string, lease time.Duration, query string, args ...any) ([]parked.Leased, error) {
	events, err := p.leaseFound(ctx, name, lease, query, append([]any{name, afterGroup}, args...)...)
	if len(events) > 0 || err != nil || afterGroup == "" {
		return events, err
	}
	return p.leaseFromNextGroup(ctx, name, "", lease, query, args...)
}

// leaseFound takes the events that a query finds. It looks first, so that it writes nothing if there are none.
func (p *Table) leaseFound(ctx context.Context, name string, lease time.Duration, query string, args ...any) (events []parked.Leased, err error) {
	scan := func(rows *sql.Rows, e *parked.Leased) error { return rows.Scan(&e.ID, &e.Abandoned, &e.Group) }
	var isCommitting bool
	if events, err = readAll(ctx, p, scan, query, args...); len(events) > 0 {
		// The last argument is the limit. A search for more events than are due would read on while others wait for the lock.
		args = append(slices.Clone(args[:len(args)-1]), len(events))
		err = p.withLock(ctx, name, func(t nameTx) (err error) {
			isCommitting = false
			if events, err = queryAll(ctx, t.conn, scan, query, args...); err != nil || len(events) == 0 {
				return err
			}
			// Successful probes say nothing about the next group.
			events = slices.DeleteFunc(events, func(e parked.Leased) bool { return e.Group != events[0].Group })
			if i := slices.IndexFunc(events, parked.Leased.MayCrash); i >= 0 {
				events = events[i : i+1]
			}
			taken := make([]*parked.Leased, len(events))
			for i := range events {
				taken[i] = &events[i]
			}
			err = t.lease(ctx, taken, lease)
			isCommitting = err == nil
			return err
		})
	}
	// If COMMIT got no answer, the lease may exist, and would count as a crash unless a retry ends it. If it does not exist, the claim
	// still keeps the retry safe.
	if err == nil || isCommitting && !isAnswer(err) {
		return events, nil
	}
	return nil, tables.Describe("take parked events", err)
}

// isAnswer reports whether an error comes from the database itself.
func isAnswer(err error) bool { return sqlstate.Of(err) != "" || drivers.SQLiteCode(err) != 0 }

// lease takes events of which only the IDs are known, and reads the rest.
func (t nameTx) lease(ctx context.Context, events []*parked.Leased, d time.Duration) error {
	atOnce := len(events)
	// Several messages together could exceed the size that a tablet allows for a result.
	if t.conn.IsVitess() {
		atOnce = 1
	}
	for part := range slices.Chunk(events, atOnce) {
		list, ids := listOf(part, func(e *parked.Leased) any { return e.ID })
		where := " where id in " + list + " {bounded}"
		take := t.expand("update {schema}idempotency_parked {byID} set held_until = {now} + ?, leases = leases + 1" + where)
		if err := t.exec(ctx, take, append([]any{d.Microseconds()}, ids...)...); err != nil {
			return err
		}
		scan := func(rows *sql.Rows, e *parked.Leased) error { return scanLeased(rows, e) }
		found, err := queryAll(ctx, t.conn, scan, t.expand(selectLeased+" from {schema}idempotency_parked {byID}"+where), ids...)
		if err != nil || len(found) < len(part) {
			return cmp.Or(err, sql.ErrNoRows)
		}
		for _, e := range found {
			*part[slices.Index(ids, any(e.ID))] = e
		}
	}
	return nil
}

// scanLeased scans the columns of [selectLeased], and further ones into more.
func scanLeased(rows *sql.Rows, e *parked.Leased, more ...any) error {
	var uuid string
	var metadata, payload []byte
	var waited, dueIn int64
	err := rows.Scan(append([]any{
		&e.ID, &e.Name, &e.SubscriberID, &e.EventID, &e.Group, &e.Attempts, &e.Failures, &e.Abandoned, &e.IsAside, &e.DespiteClaim, &waited, &dueIn,
		&tables.Bytes{To: &e.Fingerprint}, &encodedText{&e.Topic}, &encodedText{&e.Key}, &encodedText{&uuid},
		&tables.Bytes{To: &e.Context}, &tables.Bytes{To: &metadata}, &tables.Bytes{To: &payload},
	}, more...)...)
	if err != nil {
		return err
	}
	e.Message = message.NewMessage(uuid, payload)
	e.Waited, e.DueIn = time.Duration(waited)*time.Microsecond, time.Duration(dueIn)*time.Microsecond
	return tables.DecodeMetadata(metadata, e.Message)
}

// Identify implements [parked.Table]. It can be repeated after a lost answer.
func (p *Table) Identify(ctx context.Context, e parked.Leased, eventID string, fingerprint []byte) error {
	identified := e
	identified.EventID = eventID
	var isOutdated bool
	err := p.transact(ctx, p.tables.Writers, durable, func(conn tables.Conn) error {
		t, err := p.lockName(ctx, conn, e.Name)
		if err != nil {
			return err
		}
		identity := []any{eventID, hashOf(e.Name, eventID), blob(fingerprint)}
		if err := t.exec(ctx, p.identify, append(identity, outdatedArgs(e)...)...); err != nil {
			return err
		}
		return conn.Scan(ctx, p.Outdated, outdatedArgs(identified), &isOutdated)
	})
	switch {
	// The claim would be refused for the same reason, so the event must not wait as if the database were away.
	case sqlstate.IsDataException(err):
		return fmt.Errorf("%w: the database cannot store it: %w", fault.ErrInvalidKey, err)
	case err == nil && isOutdated:
		return fault.ErrCorrected
	}
	return tables.Describe("save the ID of a parked event", err)
}

// Hold implements [parked.Table].
func (p *Table) Hold(ctx context.Context, e parked.Leased, d time.Duration) error {
	return tables.Describe("change the lease of a parked event", p.transact(ctx, p.tables.Writers, repeatable, func(conn tables.Conn) error {
		_, err := conn.ExecContext(ctx, p.hold, d.Microseconds(), d == 0, e.ID)
		return err
	}))
}
