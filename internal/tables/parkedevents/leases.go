package parkedevents

import (
	"context"
	"database/sql"
	"slices"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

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
	backlogs, err := gather(ctx, p, scan, p.poll, parked.ServeTimeout.Microseconds())
	return backlogs, tables.Describe("look for parked events", err)
}

// Lease implements [parked.Table].
func (p *Table) Lease(ctx context.Context, name string, limit int, lease time.Duration) ([]parked.Leased, error) {
	return p.leaseFound(ctx, name, lease, p.due, name, limit)
}

// Probe implements [parked.Table].
func (p *Table) Probe(ctx context.Context, name, afterGroup string, lease time.Duration) (*parked.Leased, error) {
	return p.leaseFromNextGroup(ctx, name, afterGroup, lease, p.probe)
}

// ProbeRetrying implements [parked.Table].
func (p *Table) ProbeRetrying(ctx context.Context, name, afterGroup string, d, lease time.Duration) (*parked.Leased, error) {
	return p.leaseFromNextGroup(ctx, name, afterGroup, lease, p.probeRetrying, d.Microseconds())
}

// leaseFromNextGroup begins again with the first group if none follows afterGroup.
func (p *Table) leaseFromNextGroup(ctx context.Context, name, afterGroup string, lease time.Duration, query string, args ...any) (*parked.Leased, error) {
	events, err := p.leaseFound(ctx, name, lease, query, append([]any{name, afterGroup}, args...)...)
	switch {
	case len(events) > 0:
		return &events[0], nil
	case err != nil || afterGroup == "":
		return nil, err
	}
	return p.leaseFromNextGroup(ctx, name, "", lease, query, args...)
}

// leaseFound takes the events that a query finds. It looks first, so that it writes nothing if there are none.
func (p *Table) leaseFound(ctx context.Context, name string, lease time.Duration, query string, args ...any) (events []parked.Leased, err error) {
	scan := func(rows *sql.Rows, e *parked.Leased) error { return rows.Scan(&e.ID, &e.Abandoned) }
	if events, err = gather(ctx, p, scan, query, args...); len(events) > 0 {
		err = p.inTurn(ctx, name, repeatable, func(t turn) (err error) {
			events, err = collect(ctx, t.conn, scan, query, args...)
			if i := slices.IndexFunc(events, parked.Leased.MayCrash); i >= 0 {
				events = events[i : i+1]
			}
			for i := 0; i < len(events) && err == nil; i++ {
				err = t.lease(ctx, events[i].ID, lease, &events[i])
			}
			return err
		})
	}
	if err != nil {
		return nil, tables.Describe("take parked events", err)
	}
	return events, nil
}

func (t turn) lease(ctx context.Context, id int64, d time.Duration, e *parked.Leased) error {
	if err := t.exec(ctx, t.take, d.Microseconds(), id); err != nil {
		return err
	}
	var uuid string
	var metadata, payload []byte
	var waited, dueIn int64
	err := t.conn.Scan(ctx, t.readLeased, []any{id}, &e.Name, &e.SubscriberID, &e.EventID, &e.Group, &e.Attempts, &e.Failures,
		&e.Abandoned, &e.IsAside, &e.DespiteClaim, &waited, &dueIn,
		tables.Bytes{To: &e.Fingerprint}, encodedText{&e.Topic}, encodedText{&e.Key}, encodedText{&uuid}, tables.Bytes{To: &e.Context}, tables.Bytes{To: &metadata}, tables.Bytes{To: &payload})
	if err != nil {
		return err
	}
	e.ID, e.Message = id, message.NewMessage(uuid, payload)
	e.Waited, e.DueIn = time.Duration(waited)*time.Microsecond, time.Duration(dueIn)*time.Microsecond
	return tables.DecodeMetadata(metadata, e.Message.Metadata)
}

// Hold implements [parked.Table].
func (p *Table) Hold(ctx context.Context, e parked.Leased, d time.Duration) error {
	return tables.Describe("change the lease of a parked event", p.transact(ctx, p.tables.Writers, repeatable, func(conn tables.Conn) error {
		_, err := conn.ExecContext(ctx, p.hold, d.Microseconds(), d == 0, e.ID)
		return err
	}))
}
