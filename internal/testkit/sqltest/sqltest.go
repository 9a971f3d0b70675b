// Package sqltest opens stores of package sqlstore for tests, with any driver. Those tests are in several modules, so they cannot
// share a file.
package sqltest

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/sqlstore"
	"github.com/watermill-idempotency/idempotency/storetest"
)

// Backend is a store with a table of effects.
type Backend struct {
	*sqlstore.Store
	Pool *sql.DB
	// Schema is "main" on SQLite.
	Schema  string
	Dialect sqlstore.Dialect
}

// Open migrates and opens a store. schema must exist and be empty; on SQLite it is "".
func Open(t *testing.T, db *sql.DB, d sqlstore.Dialect, schema string) Backend {
	t.Helper()
	b := Backend{Pool: db, Schema: schema, Dialect: d}
	if d == sqlstore.SQLite() {
		b.Schema = "main"
	}
	require.NoError(t, sqlstore.Migrate(t.Context(), db, d, sqlstore.WithSchema(schema)))
	var err error
	b.Store, err = NewStore(t.Context(), db, d, sqlstore.WithSchema(schema))
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, b.DB().Close()) })
	b.Exec(t, "create table {schema}.effect (name text not null)")
	if d == sqlstore.MySQL() {
		b.Exec(t, "create procedure {schema}.implicit_commit() drop table if exists nothing")
	}
	return b
}

// NewStore is [sqlstore.New] with the default level that MySQL requires, unless opts has another.
func NewStore(ctx context.Context, db *sql.DB, d sqlstore.Dialect, opts ...sqlstore.Option) (*sqlstore.Store, error) {
	return sqlstore.New(ctx, db, d, withLevel(d, opts)...)
}

// OpenStore is like [NewStore], but calls [sqlstore.Open].
func OpenStore(ctx context.Context, db *sql.DB, d sqlstore.Dialect, opts ...sqlstore.Option) (*sqlstore.Store, error) {
	return sqlstore.Open(ctx, db, d, withLevel(d, opts)...)
}

// withLevel chooses Repeatable Read, whose snapshots and gap locks are harder on the library's own
// statements than Read Committed.
func withLevel(d sqlstore.Dialect, opts []sqlstore.Option) []sqlstore.Option {
	if d != sqlstore.MySQL() {
		return opts
	}
	return append([]sqlstore.Option{sqlstore.WithIsolation(sql.LevelRepeatableRead)}, opts...)
}

// Borrow is [Open] on PostgreSQL, in a schema from [pgtest.Borrow].
func Borrow(t *testing.T, kind string, open func(schema string) *sql.DB) Backend {
	t.Helper()
	loan := pgtest.Borrow(t, kind)
	b := Backend{Pool: open(loan.Schema), Schema: loan.Schema, Dialect: sqlstore.PostgreSQL()}
	loan.Prepare(func() { Open(t, b.Pool, b.Dialect, b.Schema) })
	return b.With(t)
}

// With returns another store on the same tables, with these options.
func (b Backend) With(t *testing.T, opts ...sqlstore.Option) Backend {
	t.Helper()
	if b.Dialect != sqlstore.SQLite() {
		opts = append([]sqlstore.Option{sqlstore.WithSchema(b.Schema)}, opts...)
	}
	var err error
	b.Store, err = NewStore(t.Context(), b.Pool, b.Dialect, opts...)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, b.DB().Close()) })
	return b
}

// Exec executes a statement on the pool. It puts the schema in the place of {schema}.
func (b Backend) Exec(t *testing.T, statement string) {
	t.Helper()
	_, err := b.Pool.ExecContext(t.Context(), strings.ReplaceAll(statement, "{schema}", b.Schema))
	require.NoError(t, err)
}

// Write inserts an effect.
func (b Backend) Write(ctx context.Context, tx any, name string) error {
	argument := "$1"
	if b.Dialect == sqlstore.MySQL() {
		argument = "?"
	}
	return Execute("insert into "+b.Schema+".effect values ("+argument+")", name)(ctx, tx)
}

// Effects counts the effects that are committed.
func (b Backend) Effects(ctx context.Context) (map[string]int, error) {
	rows, err := b.Pool.QueryContext(ctx, "select name, count(*) from "+b.Schema+".effect group by name")
	if err != nil {
		return nil, err
	}
	defer func() { _ = rows.Close() }()
	effects := make(map[string]int)
	for rows.Next() {
		var name string
		var n int
		if err := rows.Scan(&name, &n); err != nil {
			return nil, err
		}
		effects[name] = n
	}
	return effects, rows.Err()
}

// Execute returns a function that executes a statement in a handler's transaction.
func Execute(statement string, args ...any) func(ctx context.Context, tx any) error {
	return func(ctx context.Context, raw any) error {
		tx, ok := raw.(*sql.Tx)
		if !ok {
			return fmt.Errorf("the transaction is a %T", raw)
		}
		_, err := tx.ExecContext(ctx, statement, args...)
		return err
	}
}

// ExecOnDriver executes a statement on the driver's connection, where the store can't refuse it.
// db is a store's DB, and ctx is a handler's context.
func ExecOnDriver(ctx context.Context, db *sql.DB, statement string) error {
	conn, err := db.Conn(ctx)
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()

	type wrapper interface {
		Raw(use func(driverConn any) error) error
	}
	return conn.Raw(func(storeConn any) error {
		return storeConn.(wrapper).Raw(func(driverConn any) error {
			_, err := driverConn.(driver.ExecerContext).ExecContext(ctx, statement, nil)
			return err
		})
	})
}

// OnDriver is like [Execute], but uses [ExecOnDriver]. It doesn't need a handler's context.
func (b Backend) OnDriver(statement string) func(ctx context.Context, tx any) error {
	return func(ctx context.Context, tx any) error {
		//nolint:contextcheck // It wraps ctx.
		return ExecOnDriver(&handlerctx.Context{Context: ctx, Tx: tx, Tracer: noTracer{}}, b.DB(), statement)
	}
}

// noTracer lets a test make the context of a handler without the middleware.
type noTracer struct{ handlerctx.Tracer }

func (noTracer) TxTaken(*handlerctx.Context) {}

// ForStoretest returns what package storetest needs.
func (b Backend) ForStoretest() storetest.Backend {
	s := storetest.Backend{
		Store: b.Store, Write: b.Write, Effects: b.Effects,
		EndByHand: map[string]func(ctx context.Context, tx any) error{
			"rollback": b.OnDriver("rollback"),
			"commit":   b.OnDriver("commit"),
		},
	}
	if b.Dialect == sqlstore.SQLite() {
		s.OneWriter = true
		s.EndByHand["rollback and begin"] = b.OnDriver("rollback; begin")
		s.EndByHand["commit and begin"] = b.OnDriver("commit; begin")
		return s
	}
	for _, statement := range []string{"rollback and chain", "commit and chain"} {
		s.EndByHand[statement] = b.OnDriver(statement)
	}
	if b.Dialect == sqlstore.MySQL() {
		s.EndByHand["a procedure that commits"] = Execute("call " + b.Schema + ".implicit_commit()")
		s.Disconnect = b.kill
		return s
	}
	for _, statement := range []string{"rollback; begin", "commit; begin"} {
		s.EndByHand[statement] = b.OnDriver(statement)
	}
	s.Abort = func(ctx context.Context, tx any) error {
		if Execute("select 1/0")(ctx, tx) == nil {
			return errors.New("1/0 did not fail")
		}
		return nil
	}
	s.Disconnect = func(ctx context.Context, raw any) error {
		var pid uint32
		if err := raw.(*sql.Tx).QueryRowContext(ctx, "select pg_backend_pid()").Scan(&pid); err != nil {
			return err
		}
		_, err := b.Pool.ExecContext(ctx, pgtest.Terminate(pid))
		return err
	}
	return s
}

// kill ends a connection of MySQL.
func (b Backend) kill(ctx context.Context, raw any) error {
	var id int
	if err := raw.(*sql.Tx).QueryRowContext(ctx, "select connection_id()").Scan(&id); err != nil {
		return err
	}
	_, err := b.Pool.ExecContext(ctx, fmt.Sprint("kill ", id))
	return err
}
