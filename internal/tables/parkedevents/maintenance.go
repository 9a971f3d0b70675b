package parkedevents

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/migrations"
)

var (
	errNoParking      = fmt.Errorf("%w: the tables idempotency_parked and idempotency_parked_name are missing; create the store with Open, run parking.Migrate or idempotency migrate, or apply the file of idempotency write-migrations", errors.ErrUnsupported)
	errShardedParking = fmt.Errorf("%w: parking does not work with WithShardKey; use PoisonQueue", errors.ErrUnsupported)
)

// Migrate implements [parked.Table].
func (p *Table) Migrate(ctx context.Context) error {
	if p.tables.Sharding != nil {
		return errShardedParking
	}
	return migrations.MigrateParking(ctx, p.tables)
}

// MigrateIfAllowed is [Table.Migrate] for a service that may not park at all. Such a service must start without the tables, so this
// only logs its error, unless the store requires the latest tables.
func (p *Table) MigrateIfAllowed(ctx context.Context) error {
	if p.tables.Sharding != nil {
		return nil
	}
	err := p.Migrate(ctx)
	if err == nil || p.tables.RequireLatest {
		return tables.Describe("create or update the tables of parking", err)
	}
	p.tables.Log(ctx).WarnContext(ctx, "idempotency: the tables of parking were not created; if you use parking, run idempotency migrate as the owner of the other tables",
		"schema", strings.TrimSuffix(p.tables.Schema, "."), "err", err)
	return nil
}

// exists asks the database each time, so that a migration needs no restart.
func (p *Table) exists(ctx context.Context) error {
	if p.tables.Sharding != nil {
		return errShardedParking
	}
	return p.tables.Access(func(db *sql.DB) error { return p.dialect.find(ctx, db, p.tables.Schema) })
}

// Check implements [parked.Table]. The database checks privileges when it plans a statement.
func (p *Table) Check(ctx context.Context) error {
	err := p.exists(ctx)
	if err == nil {
		err = p.readOnly(ctx, func(conn tables.Conn) error {
			for _, text := range []string{
				"insert {ignore} into {schema}idempotency_parked (name) select name from {schema}idempotency_parked_name",
				"update {schema}idempotency_parked set bytes = 0 where id = 0",
				"delete from {schema}idempotency_parked where id = 0",
				"insert into {schema}idempotency_parked_name (name, revision) values ('', 0) {orUpdate} revision = 0",
				"delete from {schema}idempotency_claim where subscriber_id = '' and event_id = ''",
			} {
				if _, err := queryAll(ctx, conn, func(*sql.Rows, *any) error { return nil }, "explain "+p.expand(text)); err != nil {
					return err
				}
			}
			return conn.Scan(ctx, p.Gate, []any{"", ""}, new(bool))
		})
	}
	if sqlstate.Of(err) == sqlstate.UndefinedFunction {
		err = fmt.Errorf("the function of parking is missing; run parking.Migrate or idempotency migrate as the owner of the tables: %w", err)
	}
	if err != nil {
		return fmt.Errorf("%w: %w", idempotency.ErrSetup, err)
	}
	return nil
}

// Names implements [parked.Table].
func (p *Table) Names(ctx context.Context) (names []parked.Name, err error) {
	scan := func(rows *sql.Rows, n *parked.Name) error {
		var idle int64
		err := rows.Scan(&n.Name, &n.SubscriberID, &n.HasClaims, &idle)
		n.Idle = time.Duration(idle) * time.Microsecond
		return err
	}
	if err = p.exists(ctx); err == nil {
		names, err = readAll(ctx, p, scan, p.names)
	}
	return names, tables.Describe("read the names of parked events", err)
}

// HasClaims implements [parked.Table].
func (p *Table) HasClaims(ctx context.Context, subscriberID string) (bool, error) {
	rows, err := readAll(ctx, p, scanValue[int], p.anyClaim, subscriberID)
	return len(rows) > 0, tables.Describe("look for a subscriber's claims", err)
}

// ServeAll implements [parked.Table]. If it waited for one name while it has locked others, a frozen instance would stop them all.
func (p *Table) ServeAll(ctx context.Context, names []string) (skipped []string, err error) {
	if len(names) == 0 {
		return nil, nil
	}
	asArg := func(name string) any { return name }
	var free []string
	err = p.transact(ctx, p.tables.Writers, repeatable, func(conn tables.Conn) (err error) {
		list, args := listOf(names, asArg)
		free, err = queryAll(ctx, conn, scanValue[string],
			p.expand("select name from {schema}idempotency_parked_name where name in "+list+" {bounded} {skipLocked}"), args...)
		if err != nil || len(free) == 0 {
			return err
		}
		list, args = listOf(free, asArg)
		_, err = conn.ExecContext(ctx, p.expand("update {schema}idempotency_parked_name {byID} set served_at = {now} where name in "+list+" {bounded}"), args...)
		return err
	})
	if err != nil {
		return nil, tables.Describe("record that this instance retries parked events", err)
	}
	return slices.DeleteFunc(slices.Clone(names), func(name string) bool { return slices.Contains(free, name) }), nil
}

// Serve implements [parked.Table].
func (p *Table) Serve(ctx context.Context, name string) error {
	err := p.withLock(ctx, name, func(t nameTx) error { return t.exec(ctx, p.noteServed, name) })
	if err == nil {
		err = errors.Join(p.releaseProcessed(ctx, name), p.checkTotals(ctx, name))
	}
	return tables.Describe("look after parked events", err)
}

// releaseProcessed retries stuck events that another delivery has processed, so they end as duplicates. That delivery had lost its
// lease, or its gate read a snapshot from before the event was parked.
func (p *Table) releaseProcessed(ctx context.Context, name string) error {
	ids, err := readAll(ctx, p, scanValue[int64], p.processed, name)
	if err == nil {
		_, err = p.retry(ctx, choice{name, ids, func(r row) bool { return r.state == parked.Stuck }})
	}
	return err
}

// checkTotals notices rows that were deleted with SQL, for example to erase a person's data.
func (p *Table) checkTotals(ctx context.Context, name string) error {
	var isWrong bool
	err := p.readOnly(ctx, func(conn tables.Conn) error { return conn.Scan(ctx, p.miscount, []any{name, name}, &isWrong) })
	if err != nil || !isWrong {
		return err
	}
	p.tables.Log(ctx).WarnContext(ctx, "idempotency: parked events were deleted with SQL, so later events with their ordering keys no longer wait; prefer discard, which also skips redeliveries",
		"name", name, "subscriber", name)
	return p.withLock(ctx, name, func(t nameTx) error { return t.recount(ctx) })
}

func (t nameTx) recount(ctx context.Context) error {
	scan := func(rows *sql.Rows, r *row) error {
		return rows.Scan(&r.line, &r.lineTotal.events, &r.lineTotal.bytes)
	}
	lines, err := queryAll(ctx, t.conn, scan, t.expand(`select line, count(*), sum(bytes) from {schema}idempotency_parked
		where name = ? and line is not null group by line having count(*) <> sum(line_events) {bounded}`), t.name)
	if err != nil {
		return err
	}
	for _, l := range lines {
		first, err := t.findRow(ctx, t.readFirst, l.line, 0)
		if first != nil {
			err = t.lead(ctx, first, l.lineTotal)
		}
		if err != nil {
			return err
		}
	}
	var total usage
	err = t.conn.Scan(ctx, t.expand("select count(*), coalesce(sum(bytes), 0) from {schema}idempotency_parked where name = ? limit 1"), []any{t.name}, &total.events, &total.bytes)
	if err != nil {
		return err
	}
	change := total.minus(t.total)
	return t.exec(ctx, t.addUsage, change.events, change.bytes, t.name)
}
