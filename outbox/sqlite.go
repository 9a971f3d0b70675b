package outbox

import (
	"context"
	"database/sql"
	"fmt"
	"math"
	"strings"
	"sync/atomic"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/conns"
	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/migrations"
	"github.com/watermill-idempotency/idempotency/internal/tables/outboxes"
)

// sqlite is the [dialect] on SQLite. Its methods that write need the write lock, which [sqlite.inTx] takes only if they ask for it.
//
// Its statements do not end with their context. A driver may close a connection that it has interrupted, and a database in
// memory would be lost with it.
type sqlite struct {
	// pool is the driver's own, even if the outbox was given the DB of a store.
	pool *sql.DB
	// table includes the schema.
	table string
	// writers is the queue in which the events of the pool's stores wait for the write lock.
	writers conns.Limit
	// writer is the connection on which this outbox has the write lock, or nil.
	writer atomic.Pointer[sql.Conn]
}

func migrateSQLite(ctx context.Context, db *sql.DB, c config) error {
	return c.set.Migrate(ctx, tables.SQLite{}, db, tables.Config{Logger: c.logger})
}

func openSQLite(ctx context.Context, db *sql.DB, c config) (_ dialect, table string, _ error) {
	pool, err := drivers.PoolOf(ctx, db)
	if err != nil {
		return nil, "", err
	}
	if table, err = migrations.FindOnSQLite(ctx, pool, c.set); err != nil {
		return nil, "", err
	}
	return &sqlite{pool: pool, table: table, writers: conns.LimitOf(pool, conns.OneWriter)}, table, nil
}

// text returns a statement on the tables.
func (s *sqlite) text(statement string) string {
	return tables.Marks{
		"table": s.table,
		"stamp": outboxes.SQLiteStamp,
		"time":  "strftime('%Y-%m-%dT%H:%M:%fZ', 'now', {arg} || ' seconds')",
	}.Expand(statement)
}

func (s *sqlite) exec(ctx context.Context, on querier, statement string, args ...any) error {
	_, err := on.ExecContext(context.WithoutCancel(ctx), s.text(statement), args...)
	return err
}

func (s *sqlite) query(ctx context.Context, on querier, query string, args ...any) (*sql.Rows, error) {
	return on.QueryContext(context.WithoutCancel(ctx), s.text(query), args...)
}

func (s *sqlite) queryRow(ctx context.Context, on querier, query string, args ...any) *sql.Row {
	return on.QueryRowContext(context.WithoutCancel(ctx), s.text(query), args...)
}

func (s *sqlite) insert(ctx context.Context, tx any, envelopes [][]byte) (place, error) {
	handlers, ok := tx.(*sql.Tx)
	if !ok {
		return place{}, fmt.Errorf("%w; want a *sql.Tx on SQLite, not a %T", idempotency.ErrNoTx, tx)
	}
	args := make([]any, len(envelopes))
	for i, envelope := range envelopes {
		args[i] = envelope
	}
	err := s.exec(ctx, handlers, "insert into {table} (envelope) values (?)"+strings.Repeat(", (?)", len(args)-1), args...)
	// SQLite reports a missing table with its generic code, which would count as the handler's fault.
	if drivers.SQLiteCode(err) == sqlstate.SQLiteError {
		err = fmt.Errorf("%w: %w; open and start a Publisher for each database", idempotency.ErrSetup, err)
	}
	if err != nil {
		return place{}, err
	}
	return s.locate(ctx, handlers)
}

// locate names a database in memory by the outbox's pool, because it has no file. Tests may run many of them at once.
func (s *sqlite) locate(ctx context.Context, on querier) (at place, err error) {
	err = s.queryRow(ctx, on, "select file from pragma_database_list where name = 'main'").Scan(&at.database)
	if at.database == "" {
		at.server = fmt.Sprintf("memory of pool %p", s.pool)
	}
	return at, err
}

// rehearse tries nothing, because [sqlite.check] takes its place.
func (*sqlite) rehearse(context.Context, *sql.Tx) error { return nil }

func (s *sqlite) peek(ctx context.Context, conn *sql.Conn) (bool, error) {
	first, err := s.first(ctx, conn)
	return first.Valid, err
}

func (s *sqlite) first(ctx context.Context, on querier) (first sql.NullInt64, err error) {
	err = s.queryRow(ctx, on, "select min(id) from {table}").Scan(&first)
	return first, err
}

func (s *sqlite) last(ctx context.Context, on querier) (last int64, err error) {
	err = s.queryRow(ctx, on, "select coalesce(max(id), 0) from {table}").Scan(&last)
	return last, err
}

func (s *sqlite) list(ctx context.Context, on querier, after, last int64, limit int) ([]entry, error) {
	return readEntries(s.query(ctx, on, "select id, length(envelope) from {table} where id > ? and id <= ? order by id limit ?", after, last, limit))
}

func (s *sqlite) load(ctx context.Context, on querier, ids []int64) ([]stored, error) {
	return readStored(s.query(ctx, on, "select id, {stamp}, envelope from {table} where id in ("+commas(ids)+") order by id"))
}

func (s *sqlite) take(ctx context.Context, on querier) ([]stored, error) {
	if may, err := s.mayLease(ctx, on, 0); !may {
		return nil, err
	}
	next, err := s.list(ctx, on, 0, math.MaxInt64, maxMessages)
	ids := fit(next, maxMessages, maxBytes)
	if err != nil || len(ids) == 0 {
		return nil, err
	}
	if err := s.writeLease(ctx, on, ids[0]); err != nil {
		return nil, err
	}
	return s.load(ctx, on, ids)
}

func (s *sqlite) hold(ctx context.Context, on querier, owner int64) (bool, error) {
	if may, err := s.mayLease(ctx, on, owner); !may {
		return false, err
	}
	return true, s.writeLease(ctx, on, owner)
}

// mayLease reports whether nobody but owner has the lease. It asks for the write lock only then, so an instance that stands by only reads.
func (s *sqlite) mayLease(ctx context.Context, on querier, owner int64) (bool, error) {
	var isHeld sql.NullBool
	err := s.queryRow(ctx, on, "select max(held_until > {time 0}) from {table}_lease where holder <> ?", owner).Scan(&isHeld)
	switch {
	case err != nil || isHeld.Bool:
		return false, err
	case s.hasLock(on):
		return true, nil
	case isHeld.Valid:
		return false, errTakeover
	}
	return false, errNeedsLock
}

// writeLease always changes a page, which an update within the same millisecond would not. So its commit syncs the log, including
// messages that the service has committed with a lower setting of synchronous. A power failure then cannot undo what is published.
func (s *sqlite) writeLease(ctx context.Context, on querier, holder int64) error {
	if err := s.exec(ctx, on, "delete from {table}_lease"); err != nil {
		return err
	}
	return s.exec(ctx, on, "insert into {table}_lease (holder, held_until) values (?, {time ?})", holder, int(lease.Seconds()))
}

func (s *sqlite) setLease(ctx context.Context, on querier, first int64, d time.Duration) error {
	if d == 0 {
		return s.release(ctx, on, first)
	}
	return s.change(ctx, on, "update {table}_lease set held_until = {time ?} where holder = ?", int(d.Seconds()), first)
}

func (s *sqlite) release(ctx context.Context, on querier, owner int64) error {
	return s.change(ctx, on, "delete from {table}_lease where holder = ?", owner)
}

func (s *sqlite) delete(ctx context.Context, on querier, published []rowID) error {
	offsets, stamps := split(published)
	if err := s.change(ctx, on, "delete from {table} where id in ("+commas(offsets)+") and {stamp} in ("+commas(stamps)+")"); err != nil {
		return err
	}
	return s.release(ctx, on, offsets[0])
}

// change executes a statement that writes, or asks for the write lock.
func (s *sqlite) change(ctx context.Context, on querier, statement string, args ...any) error {
	if !s.hasLock(on) {
		return errNeedsLock
	}
	return s.exec(ctx, on, statement, args...)
}

func (s *sqlite) backlog(ctx context.Context, on querier) (messages int, seconds float64, err error) {
	err = s.queryRow(ctx, on, "select count(*), coalesce((julianday('now') - julianday(min(created_at))) * 86400, 0) from {table}").
		Scan(&messages, &seconds)
	return messages, seconds, err
}
