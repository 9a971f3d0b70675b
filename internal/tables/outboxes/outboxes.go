// Package outboxes lets operators reach the tables of package outbox through a store. It finds them in the catalogue, because the
// command runs without the service that knows their names.
package outboxes

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// ErrClosed says that the role lacks a privilege on an outbox. That is not an outage, because a store needs none.
var ErrClosed = errors.New("the role lacks a privilege")

// MaxCounted bounds the rows that a scrape reads in each outbox. A million messages fill more than a gigabyte.
const MaxCounted = 10000

// Tables are the outboxes of a store's database. They are safe for concurrent use.
type Tables struct {
	Statements
	tables *tables.Tables
}

// New returns the outboxes beside the tables of a store.
func New(t *tables.Tables) *Tables {
	return &Tables{Statements: tables.Choose(t.Dialect, postgreSQLStatements, mySQLStatements, sqliteStatements), tables: t}
}

// List describes each outbox, ordered by name. An outbox in another schema is somebody else's if that schema has claims, or if the
// role may not read it.
//
// If some outboxes cannot be read, the others come with an error that names them. It wraps [ErrClosed] if privileges are the only cause.
func (t *Tables) List(ctx context.Context) ([]idempotency.OutboxStats, error) {
	all, err := t.list(ctx)
	return slices.DeleteFunc(all, func(s idempotency.OutboxStats) bool { return s.IsUnreadable }), err
}

func (t *Tables) list(ctx context.Context) (all []idempotency.OutboxStats, _ error) {
	found, err := t.find(ctx)
	if err != nil {
		return nil, err
	}
	var closed, failed error
	for _, o := range found {
		stats, err := t.count(ctx, o)
		// A lock in another schema may be the migration of another service. If the outbox is ours, its forwarder logs the lock.
		if !o.isInOwnSchema && sqlstate.IsLockTimeout(err) {
			continue
		}
		// A role needs no privilege on the outbox of another service in its schema. But if it may insert, the outbox is its own.
		if isDenied(err) && t.mayInsert(ctx, o) {
			all = append(all, idempotency.OutboxStats{Name: o.name(), IsUnreadable: true})
		}
		if err == nil {
			all = append(all, stats)
		} else if err = o.explainRead(err); errors.Is(err, ErrClosed) {
			closed = errors.Join(closed, err)
		} else {
			failed = errors.Join(failed, err)
		}
	}
	if failed != nil && closed != nil {
		// Callers tolerate ErrClosed, which must not hide an outage.
		closed = errors.New(closed.Error())
	}
	return all, errors.Join(failed, closed)
}

// ListOutboxes implements [idempotency.OutboxLister].
func (t *Tables) ListOutboxes(ctx context.Context) ([]idempotency.OutboxStats, error) {
	all, err := t.list(ctx)
	if errors.Is(err, ErrClosed) {
		return all, nil
	}
	return all, err
}

// mayInsert reports whether the role is known to have that privilege. MySQL refuses the question if the role has none.
func (t *Tables) mayInsert(ctx context.Context, o outbox) bool {
	may := o.mayInsert
	if t.insertColumns != "" {
		_ = t.read(ctx, o, t.insertColumns, nil, func(*sql.Rows) error { may = true; return nil })
	}
	return may
}

func (t *Tables) count(ctx context.Context, o outbox) (idempotency.OutboxStats, error) {
	stats := idempotency.OutboxStats{Name: o.name()}
	var number, middle, last int64
	err := t.read(ctx, o, t.lastNumber, nil, func(row *sql.Rows) error { return row.Scan(&last) })
	if err != nil || last == 0 {
		return stats, err
	}
	err = t.read(ctx, o, t.firstMessages, []any{MaxCounted}, func(row *sql.Rows) error {
		var storedAt time.Time
		err := row.Scan(&number, tables.Timestamp{To: &storedAt})
		if stats.Messages++; stats.Messages == 1 || storedAt.Before(stats.Oldest) {
			stats.Oldest = storedAt
		}
		if stats.Messages == MaxCounted/2 {
			middle = number
		}
		return err
	})
	if err != nil || stats.Messages < MaxCounted {
		return stats, err
	}
	// Rollbacks and published ordering keys leave gaps. The first half is a bad sample, because it has the messages that were refused long ago.
	density := MaxCounted / 2 / float64(number-middle)
	stats.Messages += int64(math.Round(density * float64(max(last-number, 0))))
	return stats, nil
}

// read calls scan for each row of a query on an outbox.
func (t *Tables) read(ctx context.Context, o outbox, query string, args []any, scan func(row *sql.Rows) error) error {
	if o.isClosed {
		return ErrClosed
	}
	if t.beforeRead == "" {
		return t.tables.Read(ctx, o.text(query), args, tables.EachRow(scan))
	}
	return t.tables.Write(ctx, func(conn tables.Conn) error {
		if _, err := conn.ExecContext(ctx, t.beforeRead); err != nil {
			return err
		}
		return conn.Read(ctx, o.text(query), args, tables.EachRow(scan))
	})
}

// explainRead names the outbox in an error. It returns nil if the error shows that the table is not one of the store's outboxes.
func (o outbox) explainRead(err error) error {
	switch {
	case isMissing(err), isDenied(err) && !o.isInOwnSchema:
		return nil
	case isDenied(err):
		err = fmt.Errorf("%w; grant SELECT on the table", ErrClosed)
	}
	return tables.Describe("read outbox "+o.name(), err)
}
