package tables

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/conns"
	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
)

func (d PostgreSQL) inspect(ctx context.Context, db *sql.DB, schema string) (opened Dialect, quoted, identity string, err error) {
	t, err := find(ctx, db, schema, claimTable)
	if err != nil {
		return nil, "", "", err
	}
	// Some hosting providers do not let users read the control file.
	_ = db.QueryRowContext(ctx, `select s.system_identifier || '/' || d.oid || '/' || to_regclass($1)::oid
		from pg_control_system() s, pg_database d where d.datname = current_database()`, t.schema+claimTable).Scan(&identity)
	return d, t.schema, identity, nil
}

func (PostgreSQL) locate(ctx context.Context, db *sql.DB, schema string) (string, error) {
	p, err := choose(ctx, db, schema, claimTable)
	if err != nil {
		return "", err
	}
	s, err := lookUp(ctx, db, p.name, claimTable)
	return s.schema, err
}

func (PostgreSQL) latest() int { return failuresVersion }

func (PostgreSQL) version(ctx context.Context, db *sql.DB, quoted string) (version int, err error) {
	err = db.QueryRowContext(ctx, "select coalesce(max("+versionInComment+"), 0) from pg_class c where c.relnamespace = to_regnamespace($1) and c.relname = $2",
		withoutDot(quoted), claimTable).Scan(&version)
	return version, err
}

const versionInComment = "substring(obj_description(c.oid, 'pg_class') from 'schema version ([0-9]+)')::int"

// Find returns the quoted schema, with a dot, of a table that [MigrateTable] has made. Its errors wrap [idempotency.ErrSetup] if
// rows would get lost.
func Find(ctx context.Context, db *sql.DB, schema, table string) (quoted string, err error) {
	t, err := find(ctx, db, schema, table)
	if err == nil && !t.exists {
		err = fmt.Errorf("%w: there is no table %s%s; run Migrate", idempotency.ErrSetup, t.schema, table)
	}
	if err == nil {
		err = keepPlace(ctx, db, schema, table, t.schema)
	}
	return t.schema, err
}

func find(ctx context.Context, db *sql.DB, schema, table string) (state, error) {
	p, err := choose(ctx, db, schema, table)
	if err != nil {
		return state{}, err
	}
	t, err := lookUp(ctx, db, p.name, table)
	switch {
	case err != nil:
		return t, err
	case t.isStandby:
		return t, fmt.Errorf("%w: the server is a standby; connect to the primary, for example with target_session_attrs=read-write", idempotency.ErrSetup)
	case t.isUnlogged:
		return t, fmt.Errorf("%w: a crash of the server would empty unlogged tables; execute: alter table %s%s set logged", idempotency.ErrSetup, t.schema, table)
	case p.hidden != "":
		return t, fmt.Errorf("%w: %s is in schema %s, but %s comes first in the search path; choose one with WithSchema, or run Migrate for new tables", idempotency.ErrSetup, table, p.hidden, p.name)
	case !t.exists:
		return t, nil
	}
	// A policy with a condition may be correct, so the service starts.
	if err := checkRowSecurity(ctx, db, t.schema, table); err != nil {
		slog.ErrorContext(ctx, "idempotency: cannot confirm that the role may use all rows", "err", err)
	}
	return t, nil
}

// checkRowSecurity fails if row-level security may hide rows from the role, or keep it from writing them. Only a policy without a
// condition surely does neither. The table of claims stands for all tables of the store.
func checkRowSecurity(ctx context.Context, db *sql.DB, schema, table string) error {
	var role, command string
	err := db.QueryRowContext(ctx, `with policy as (
			select polrelid, polcmd, polpermissive,
				coalesce(pg_get_expr(polwithcheck, polrelid), pg_get_expr(polqual, polrelid)) = 'true'
					and coalesce(pg_get_expr(polqual, polrelid), 'true') = 'true' as is_open
			from pg_policy
			where exists (select from unnest(polroles) role where role = 0 or pg_has_role(role, 'usage'))
		)
		select current_user::text, c.relname::text, command.name
		from pg_class c, (values ('r', 'select'), ('a', 'insert'), ('d', 'delete'), ('w', 'update')) command (code, name)
		where c.relnamespace = to_regnamespace($1) and c.relname like 'idempotency\_%' and c.relkind in ('r', 'p') and row_security_active(c.oid)
			and (c.relname = $2 or $2 = 'idempotency_claim' and right(c.relname, 7) <> '_outbox') and has_table_privilege(c.oid, command.name)
			and (command.name <> 'update' or c.relname not in ('idempotency_claim', 'idempotency_produced_message')) -- which are never updated
			and (
				not exists (select from policy p where p.polrelid = c.oid and p.polcmd in ('*', command.code) and p.polpermissive and p.is_open)
				or exists (select from policy p where p.polrelid = c.oid and p.polcmd in ('*', command.code) and not p.polpermissive and p.is_open is not true)
			)
		order by c.relname, command.code limit 1`, withoutDot(schema), table).Scan(&role, &table, &command)
	if errors.Is(err, sql.ErrNoRows) {
		return nil
	}
	if err != nil {
		return err
	}
	return fmt.Errorf(`row-level security may keep role %s from some rows of %s%s on %s; add a policy with "using (true)", or execute: alter table %s%s disable row level security`,
		role, schema, table, command, schema, table)
}

// claimTable is the table that says which version all of them have.
const claimTable = "idempotency_claim"

// state is what the catalogue says about the tables.
type state struct {
	// schema is quoted and ends with a dot.
	schema               string
	schemaExists, exists bool
	// version comes from the table's comment, so it needs no table of its own. It is 0 for tables that predate versions.
	version               int
	isUnlogged, isStandby bool
	// invalidIndex names what an interrupted build has left, if the role can repair it.
	invalidIndex string
}

func (s state) isUpToDate(version int) bool {
	return s.exists && s.version >= version && s.invalidIndex == ""
}

// queryer is a pool or a transaction.
type queryer interface {
	QueryRowContext(ctx context.Context, query string, args ...any) *sql.Row
}

// lookUp reads the catalogue and locks nothing.
func lookUp(ctx context.Context, db queryer, schema, table string) (s state, err error) {
	err = db.QueryRowContext(ctx, `select quote_ident(n.name) || '.', to_regnamespace(quote_ident(n.name)) is not null, c.oid is not null,
			coalesce(`+versionInComment+`, 0),
			exists (select from pg_class p where p.relnamespace = c.relnamespace and p.relname like 'idempotency\_%' and p.relpersistence = 'u'),
			pg_is_in_recovery(),
			coalesce((
				select format('%I.%I', n.name, i.relname) from pg_index x join pg_class i on i.oid = x.indexrelid
				where x.indrelid = c.oid and not x.indisvalid and i.relname = 'idempotency_claim_age' and pg_has_role(c.relowner, 'usage')
			), '')
		from (select $1::text as name) n
		left join pg_class c on c.relnamespace = to_regnamespace(quote_ident(n.name)) and c.relname = $2`, schema, table).
		Scan(&s.schema, &s.schemaExists, &s.exists, &s.version, &s.isUnlogged, &s.isStandby, &s.invalidIndex)
	return s, err
}

// Migrate implements [Dialect].
func (d PostgreSQL) Migrate(ctx context.Context, db *sql.DB, schema string) error {
	return MigrateTable(ctx, db, schema, claimTable, d.latest(), func(schema string) []string { return Steps("postgresql", schema) })
}

// MigrateTable brings a table to a version, or creates it. Tables of other packages have version 0. steps gets the quoted schema,
// with a dot.
func MigrateTable(ctx context.Context, db *sql.DB, schema, table string, version int, steps func(schema string) []string) error {
	p, err := choose(ctx, db, schema, table)
	if err != nil {
		return err
	}
	if p.hidden != "" {
		slog.WarnContext(ctx, "idempotency: a new table will hide one further on in the search path; if this service used that one, name its schema with WithSchema",
			"table", table, "new", p.name, "hidden", p.hidden)
	}
	for {
		s, err := lookUp(ctx, db, p.name, table)
		if err != nil {
			return err
		}
		if s.isUpToDate(version) {
			// Often only the role that migrates may write the note. If it is missing, keepPlace logs why.
			_ = p.note(ctx, db, s.schema+table)
			return nil
		}
		lock, err := lockMigration(ctx, db, s.schema)
		if err != nil {
			return err
		}
		// Another instance may have been faster.
		if s, err = lookUp(ctx, lock, p.name, table); err == nil && !s.isUpToDate(version) {
			err = takeStep(ctx, db, lock, s, steps(s.schema))
		}
		_ = lock.Rollback()
		if sqlstate.Of(err) == sqlstate.LockNotAvailable {
			err = pause(ctx)
		}
		if err != nil {
			return err
		}
	}
}

// takeStep runs the next migration while consumers keep working. Each step must raise the version. Only index builds need a
// second connection.
func takeStep(ctx context.Context, db *sql.DB, lock *sql.Tx, s state, steps []string) error {
	// The lock must outlive a long index build. Besides, the last query keeps its snapshot until there is another statement.
	if _, err := lock.ExecContext(ctx, disableTimeouts); err != nil {
		return err
	}
	switch {
	case !s.exists:
		return create(ctx, lock, s, steps)
	case s.version >= len(steps):
		return buildIndexes(ctx, db, "reindex index concurrently "+s.invalidIndex)
	case strings.Contains(steps[s.version], "NO TRANSACTION"):
		return buildIndexes(ctx, db, steps[s.version])
	}
	// Events queue behind a statement that waits for its lock, so the migration gives up soon and tries again later.
	if _, err := lock.ExecContext(ctx, "set local lock_timeout = '500ms'; "+steps[s.version]); err != nil {
		return err
	}
	return lock.Commit()
}

const (
	// timeouts are settings that roles of services often have. Some versions of PostgreSQL lack some of them.
	timeouts = `from pg_settings where name in
		('statement_timeout', 'lock_timeout', 'transaction_timeout', 'idle_in_transaction_session_timeout', 'idle_session_timeout')`

	disableTimeouts = "select set_config(name, '0', true) " + timeouts
)

// withoutTimeouts lends a session that has no timeouts meanwhile.
func withoutTimeouts(ctx context.Context, db *sql.DB, do func(conn *sql.Conn) error) error {
	conn, err := conns.Acquire(ctx, nil, db.Conn)
	if err != nil {
		return fmt.Errorf("changing the tables takes two connections at once: %w", err)
	}
	defer func() { _ = conn.Close() }()
	var restore string
	err = conn.QueryRowContext(ctx, "select string_agg(format('set %s = %L', name, current_setting(name)), '; ') "+timeouts).Scan(&restore)
	if err == nil {
		_, err = conn.ExecContext(ctx, "select set_config(name, '0', false) "+timeouts)
	}
	if err == nil {
		err = do(conn)
	}
	if _, restoreErr := conn.ExecContext(context.WithoutCancel(ctx), restore); restoreErr != nil {
		drivers.Discard(conn)
	}
	return err
}

// lockMigration lets one instance migrate at a time, until the transaction ends. A session that waits for a lock has a
// snapshot, and a concurrent index build waits for old snapshots. So this polls, and holds nothing in between.
func lockMigration(ctx context.Context, db *sql.DB, schema string) (*sql.Tx, error) {
	for {
		tx, err := db.BeginTx(ctx, &sql.TxOptions{Isolation: sql.LevelReadCommitted})
		if err != nil {
			return nil, err
		}
		var isLocked bool
		err = tx.QueryRowContext(ctx, "select pg_try_advisory_xact_lock(hashtextextended($1, 0))", schema+"idempotency").Scan(&isLocked)
		if err == nil && isLocked {
			return tx, nil
		}
		if err = errors.Join(err, tx.Rollback()); err != nil {
			return nil, err
		}
		if err := pause(ctx); err != nil {
			return nil, err
		}
	}
}

// create takes all steps in one transaction. Nobody uses the tables yet, so indexes need no concurrent build.
func create(ctx context.Context, tx *sql.Tx, s state, steps []string) error {
	// Even "if not exists" needs the privilege to create.
	if !s.schemaExists {
		if _, err := tx.ExecContext(ctx, "create schema "+withoutDot(s.schema)); err != nil {
			return err
		}
	}
	for _, step := range steps {
		if _, err := tx.ExecContext(ctx, strings.ReplaceAll(step, " concurrently", "")); err != nil {
			return err
		}
	}
	return tx.Commit()
}

// buildIndexes executes statements that cannot be in a transaction. They wait without blocking consumers.
func buildIndexes(ctx context.Context, db *sql.DB, step string) error {
	return withoutTimeouts(ctx, db, func(conn *sql.Conn) error {
		for statement := range strings.SplitSeq(strings.TrimSpace(step), ";\n") {
			if _, err := conn.ExecContext(ctx, statement); err != nil {
				return err
			}
		}
		return nil
	})
}

// pause waits for half a second, or until ctx ends.
func pause(ctx context.Context) error {
	select {
	case <-time.After(500 * time.Millisecond):
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}
