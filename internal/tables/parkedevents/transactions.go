package parkedevents

import (
	"context"
	"database/sql"
	"errors"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/conns"
	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// durability decides whether a crash of the server may undo a transaction.
type durability int

const (
	durable durability = iota
	// repeatable work only leads to a duplicate if it is lost.
	repeatable
)

// nameTx is a transaction that has locked the row of a name. That keeps totals and lines exact without counting rows. A transaction
// that needs claims takes them first, so that it never waits for a handler while it has the lock.
type nameTx struct {
	*Table
	conn     tables.Conn
	name     string
	revision int64
	total    usage
}

// queue lets the frequent transactions of a name wait in the process. PostgreSQL would wake all that wait for its row after each commit.
type queue struct {
	// parker has an element from when [Table.Park] asks for the lock until it sends COMMIT.
	parker chan struct{}
	// leader has an element while [Table.Finish] runs a transaction. Other workers offer it their events through waiting.
	leader  chan struct{}
	waiting chan *finishing
}

func (p *Table) queueOf(name string) queue {
	q, ok := p.queues.Load(name)
	if !ok {
		q, _ = p.queues.LoadOrStore(name, queue{make(chan struct{}, 1), make(chan struct{}, 1), make(chan *finishing)})
	}
	return q.(queue) //nolint:forcetypeassert // Nothing else is stored.
}

type usage struct{ events, bytes int64 }

func (u usage) plus(v usage) usage  { return usage{u.events + v.events, u.bytes + v.bytes} }
func (u usage) minus(v usage) usage { return usage{u.events - v.events, u.bytes - v.bytes} }

// row is a parked event without its message.
type row struct {
	id, place, joined, bytes     int64
	name, line, eventHash, group string
	state                        parked.State
	claim                        idempotency.Claim
	// hadNoID reports whether the event was parked without an ID, and a retry has saved one since.
	hadNoID bool
	// lineTotal is zero for a row that is behind another.
	lineTotal usage
}

func scanRow(rows *sql.Rows, r *row) error {
	return rows.Scan(&r.id, &r.name, &r.line, &r.place, &r.lineTotal.events, &r.lineTotal.bytes, &r.bytes, &r.eventHash, &r.state, &r.group, &r.joined,
		&r.claim.SubscriberID, &r.claim.EventID, encodedText{&r.claim.Topic}, tables.Bytes{To: &r.claim.Fingerprint}, &r.hadNoID)
}

// withLock runs do in a new transaction that has locked the name. Its work must be [repeatable].
func (p *Table) withLock(ctx context.Context, name string, do func(t nameTx) error) error {
	return p.transact(ctx, p.tables.Writers, repeatable, func(conn tables.Conn) error {
		t, err := p.lockName(ctx, conn, name)
		if err != nil {
			return err
		}
		return do(t)
	})
}

func (p *Table) lockName(ctx context.Context, conn tables.Conn, name string) (nameTx, error) {
	t := nameTx{Table: p, conn: conn, name: name}
	err := conn.Scan(ctx, p.takeLock, []any{name}, &t.revision, &t.total.events, &t.total.bytes)
	return t, err
}

// errChanged lets [Table.transact] begin again.
var errChanged = errors.New("the events have changed meanwhile")

// transact may run do several times. MySQL reports a deadlock if two transactions wait for a claim that is rolled back.
func (p *Table) transact(ctx context.Context, limit conns.Limit, d durability, do func(conn tables.Conn) error) error {
	dialect := p.tables.Dialect
	if dialect == (tables.PostgreSQL{}) {
		dialect = byIndex{durability: d}
	}
	return p.tables.Lend(ctx, limit, func(conn *sql.Conn) error {
		for {
			var commitBegan time.Time
			err := tables.UntilFree(ctx, func() error {
				return tables.InTx(ctx, dialect, conn, func() error {
					defer func() { commitBegan = time.Now() }()
					return do(p.tables.On(conn))
				})
			})
			if number, _ := drivers.MySQLCode(err); number == sqlstate.Deadlock || errors.Is(err, errChanged) {
				continue
			}
			if err != nil || d == repeatable {
				return err
			}
			return dialect.Committed(ctx, commitBegan, func(ctx context.Context, text string) (int64, error) {
				return tables.Affected(conn.ExecContext(ctx, text))
			})
		}
	})
}

// readOnly runs queries that lock nothing. Only PostgreSQL needs a transaction, for the settings of its planner.
func (p *Table) readOnly(ctx context.Context, do func(conn tables.Conn) error) error {
	if p.tables.Dialect == (tables.PostgreSQL{}) {
		return p.transact(ctx, nil, repeatable, do)
	}
	return p.tables.Lend(ctx, nil, func(conn *sql.Conn) error {
		on := p.tables.On(conn)
		return on.Unlimited(ctx, func() error { return tables.UntilFree(ctx, func() error { return do(on) }) })
	})
}

func (t nameTx) exec(ctx context.Context, text string, args ...any) error {
	_, err := t.conn.ExecContext(ctx, text, args...)
	return err
}

// findRow returns nil if the query finds none.
func (t nameTx) findRow(ctx context.Context, text string, args ...any) (*row, error) {
	rows, err := queryAll(ctx, t.conn, scanRow, text, args...)
	if err != nil || len(rows) == 0 {
		return nil, err
	}
	return &rows[0], nil
}

// closeUp mends a line that rows have just left. They are in their order. It returns the line's first row, or nil.
func (t nameTx) closeUp(ctx context.Context, gone ...row) (*row, error) {
	var total usage
	for _, r := range gone {
		total = total.plus(r.lineTotal).minus(usage{1, r.bytes})
	}
	if total.events == 0 {
		return nil, nil
	}
	// The search skips what deleted rows have left in the index.
	var after int64
	if gone[0].state != parked.Behind {
		after = gone[0].place
	}
	first, err := t.findRow(ctx, t.readFirst, gone[0].line, after)
	if first == nil {
		return nil, err
	}
	return first, t.lead(ctx, first, first.lineTotal.plus(total))
}

// lead saves the totals in the first row of a line. If that row was behind another, it becomes due.
func (t nameTx) lead(ctx context.Context, first *row, total usage) error {
	if first.state == parked.Behind {
		return t.exec(ctx, t.promote, total.events, total.bytes, t.revision, first.id)
	}
	return t.exec(ctx, t.setTotals, total.events, total.bytes, first.id)
}
