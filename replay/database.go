package replay

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
)

// connectTimeout keeps a pool with a single connection from blocking the command for good.
const connectTimeout = 20 * time.Second

// database is the store's PostgreSQL database.
type database struct {
	stores.Parts

	// fill replaces {schema} in a query.
	fill func(query string) string
}

// txn is a transaction, either the command's own or an event's. Its methods fill in {schema}.
type txn struct {
	// conn is unset in an event's transaction, which can only scan.
	conn    tables.Conn
	scanRow func(ctx context.Context, query string, args []any, dest ...any) error
	fill    func(query string) string
}

// exclusively runs do unless another replay command is running. The lock belongs to a transaction
// rather than a session, so that it works through PgBouncer.
func (db database) exclusively(ctx context.Context, do func() error) error {
	var doErr error
	isDone := false

	err := db.transact(context.WithoutCancel(ctx), func(tx txn) error {
		var isOurs bool
		err := tx.scan(ctx, `select pg_try_advisory_xact_lock(hashtextextended('{schema}idempotency_replay', 0))`, nil, &isOurs)
		if err != nil {
			return err
		}
		if !isOurs {
			return errors.New("another replay command is running on this database; wait for it, or stop it")
		}

		// This statement also releases the previous one's snapshot, which would hold up VACUUM.
		if err := tx.exec(ctx, `set local idle_in_transaction_session_timeout = 0`); err != nil {
			return err
		}

		connectCtx, cancel := context.WithTimeout(ctx, connectTimeout)
		defer cancel()
		if err := db.Tables.WithConn(connectCtx, nil, func(*sql.Conn) error { return nil }); err != nil {
			return fmt.Errorf("can't get a second connection from the pool: %w", err)
		}

		doErr, isDone = do(), true
		return nil
	})

	// Losing the lock's connection doesn't change what the command has done.
	if isDone {
		return doErr
	}
	return err
}

// transact runs do in a transaction without the service's time limits. A row-level security policy
// makes a statement fail instead of hiding rows from it.
func (db database) transact(ctx context.Context, do func(tx txn) error) error {
	return db.Tables.Write(ctx, func(conn tables.Conn) error {
		tx := txn{conn: conn, scanRow: conn.Scan, fill: db.fill}

		err := tx.exec(ctx, `set local statement_timeout = 0; set local lock_timeout = 0; set local row_security = off`)
		if err != nil {
			return err
		}
		return do(tx)
	})
}

// join wraps an event's transaction, as either store gives it to handlers.
func (db database) join(raw any) txn {
	scanRow := func(ctx context.Context, query string, args []any, dest ...any) error {
		switch tx := raw.(type) {
		case pgx.Tx:
			return tx.QueryRow(ctx, query, args...).Scan(dest...)
		case *sql.Tx:
			return tx.QueryRowContext(ctx, query, args...).Scan(dest...)
		default:
			return fmt.Errorf("a replay can't use a transaction of type %T", raw)
		}
	}
	return txn{scanRow: scanRow, fill: db.fill}
}

func (tx txn) exec(ctx context.Context, query string, args ...any) error {
	_, err := tx.conn.ExecContext(ctx, tx.fill(query), args...)
	return err
}

func (tx txn) scan(ctx context.Context, query string, args []any, dest ...any) error {
	return tx.scanRow(ctx, tx.fill(query), args, dest...)
}

// list returns a short result, with its columns in the fields of the same names.
func list[Row any](ctx context.Context, tx txn, query string, args ...any) ([]Row, error) {
	var rows []Row
	err := tx.scan(ctx, `select coalesce(json_agg(q), '[]') from (`+query+`) q`, args, jsonColumn{&rows})
	return rows, err
}

// texts returns the values of a query's only column.
func texts(ctx context.Context, tx txn, query string, args ...any) ([]string, error) {
	var values []string
	err := tx.scan(ctx, `select to_json(array(`+query+`))`, args, jsonColumn{&values})
	return values, err
}

// jsonColumn scans JSON, which every driver returns in the same way.
type jsonColumn struct {
	to any
}

// Scan implements [sql.Scanner].
func (j jsonColumn) Scan(value any) error {
	var text sql.NullString
	if err := text.Scan(value); err != nil {
		return err
	}
	return json.Unmarshal([]byte(text.String), j.to)
}

// rootName is the quoted, schema-qualified name of the table that the row c of pg_class
// is, or is a partition of. pg_identify_object gives the same name, but crashes the server if another
// session is dropping the table's schema.
const rootName = `(select quote_ident(ns.nspname) || '.' || quote_ident(root.relname)
	from pg_class root join pg_namespace ns on ns.oid = root.relnamespace where root.oid = coalesce(pg_partition_root(c.oid), c.oid))`

// isUserTable is true if the row c of pg_class is a table that belongs neither to PostgreSQL nor to
// the replay. A handler can only write to an outbox by bypassing the replay, so those count.
const isUserTable = `c.relkind in ('r', 'p', 'f') and c.relpersistence <> 't'
	and c.relnamespace not in ('pg_catalog'::regnamespace, 'information_schema'::regnamespace)
	and c.relname !~ '^idempotency_(claim|replay|replay_event|replay_copy)$'`

// without returns the names that are in none of the other lists.
func without(names []string, others ...[]string) []string {
	excluded := slices.Concat(others...)
	return slices.DeleteFunc(slices.Clone(names), func(name string) bool { return slices.Contains(excluded, name) })
}

// union returns the names that are in any of the lists, sorted.
func union(lists ...[]string) []string {
	return slices.Compact(slices.Sorted(slices.Values(slices.Concat(lists...))))
}
