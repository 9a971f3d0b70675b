package migrations

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"strings"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

type mySQL struct{}

var errReadOnly = fmt.Errorf("%w: the server is read-only; connect to the primary", idempotency.ErrSetup)

// mysqlState is what the database says about the tables.
type mysqlState struct {
	identity string

	readOnly, engineReadOnly, autocommit string
	// isLogLate says that the binary log is not synced at each commit. After a crash, the server drops commits that the log
	// lacks.
	isLogLate           bool
	flush, otherEngines int
	maxPacket           int
}

// MySQLSchema returns the database of the tables, quoted and with a dot. A handler may leave a connection with another default.
func MySQLSchema(ctx context.Context, db *sql.DB, schema string) (string, error) {
	if schema == "" {
		var name *string
		if err := db.QueryRowContext(ctx, "select database()").Scan(&name); err != nil {
			return "", err
		}
		if name == nil {
			return "", fmt.Errorf("%w: the pool's address names no database; add one, or use WithSchema", idempotency.ErrSetup)
		}
		schema = *name
	}
	return tables.Quote("`", schema) + ".", nil
}

func (mySQL) locate(ctx context.Context, db *sql.DB, _ Set, schema string) (string, error) {
	return MySQLSchema(ctx, db, schema)
}

func (mySQL) version(ctx context.Context, db queryer, set Set, quoted string) (version int, err error) {
	if set.isStore() {
		err = db.QueryRowContext(ctx, tables.In(quoted)("select coalesce(max(version), 0) from {schema}idempotency_schema limit 1")).Scan(&version)
	} else if err = db.QueryRowContext(ctx, set.Probe(quoted)).Scan(new(int)); err == nil {
		return commentedVersion(ctx, db, set, quoted)
	}
	if isMissing(err) {
		return 0, nil
	}
	return version, err
}

// commentedVersion reads the comment of a table that exists. Unlike a row, a comment needs no further grant, and no entry in a VSchema.
func commentedVersion(ctx context.Context, db queryer, set Set, quoted string) (version int, err error) {
	var comment string
	err = db.QueryRowContext(ctx, "select table_comment from information_schema.tables where table_schema = ? and table_name = ? limit 1",
		tables.Unquote(quoted), set.Table).Scan(&comment)
	// Any other comment leaves the version at 0.
	_, _ = fmt.Sscanf(comment, versionComment, &version)
	return max(version, set.unrecorded()), err
}

func (mySQL) record(set Set, from, to int) string {
	// Without the shard key, vtgate would begin a transaction on each shard, which the session may forbid.
	if set.isStore() && set.IsSharded {
		return fmt.Sprintf("update {schema}idempotency_schema set version = %d where shard_key = '0' and version = %d", to, from)
	}
	if set.isStore() {
		return fmt.Sprintf("update {schema}idempotency_schema set version = %d where version = %d", to, from)
	}
	return fmt.Sprintf("alter table {table} comment = '"+versionComment+"'", to)
}

// isMissing reports whether a query failed because the first migration has not ended.
func isMissing(err error) bool {
	number, _ := drivers.MySQLCode(err)
	return number == sqlstate.NoTable || number == sqlstate.NoDatabase || errors.Is(err, sql.ErrNoRows)
}

func (mySQL) lookUp(ctx context.Context, db *sql.DB, quoted string) (s mysqlState, err error) {
	err = db.QueryRowContext(ctx, tables.In(quoted)(`
		select identity, @@read_only, @@innodb_read_only, @@autocommit, @@log_bin and @@sync_binlog <> 1,
			@@innodb_flush_log_at_trx_commit, @@max_allowed_packet
		from {schema}idempotency_schema order by version desc limit 1`)).
		Scan(&s.identity, &s.readOnly, &s.engineReadOnly, &s.autocommit, &s.isLogLate, &s.flush, &s.maxPacket)
	if err == nil {
		err = db.QueryRowContext(ctx, tables.Bind(`select count(*) from information_schema.tables
			where table_schema = convert($1 using utf8mb4) and left(table_name, 12) = 'idempotency_' and engine <> 'InnoDB' limit 1`, tables.Unquote(quoted))).Scan(&s.otherEngines)
	}
	return s, err
}

func (d mySQL) inspect(ctx context.Context, db *sql.DB, schema string) (opened tables.Dialect, quoted, identity string, err error) {
	if quoted, err = MySQLSchema(ctx, db, schema); err != nil {
		return nil, "", "", err
	}
	s, err := d.lookUp(ctx, db, quoted)
	switch {
	case isMissing(err):
		err = noVersion(ctx, tables.MySQL{}, db, quoted)
	case err != nil:
	case tables.IsOn(s.readOnly):
		err = errReadOnly
	case !tables.IsOn(s.autocommit):
		err = fmt.Errorf("%w: statements outside of transactions would never be committed; remove autocommit from the pool's address", idempotency.ErrSetup)
	case s.otherEngines > 0:
		err = fmt.Errorf("%w: only InnoDB has transactions; change the engine of the tables in database %s", idempotency.ErrSetup, withoutDot(quoted))
	case s.flush == 0, s.flush == 2:
		err = fmt.Errorf("%w: a crash of the server could lose commits; execute: set global innodb_flush_log_at_trx_commit = 1", idempotency.ErrSetup)
	case s.isLogLate:
		err = fmt.Errorf("%w: a crash of the server could lose commits; execute: set global sync_binlog = 1", idempotency.ErrSetup)
	}
	if err != nil {
		return nil, "", "", err
	}
	vitess, isVitess, err := tables.FindVitess(ctx, db)
	if err != nil {
		return nil, "", "", err
	}
	conn, err := db.Conn(ctx)
	if err != nil {
		return nil, "", "", err
	}
	defer func() { _ = conn.Close() }()
	server := tables.ProbeMySQL(ctx, conn, s.maxPacket)
	opened = server
	if isVitess {
		vitess.MySQL = server
		opened = vitess
	}
	// The statement must really run, because EXPLAIN does not show that binlog_format = STATEMENT forbids READ COMMITTED.
	err = tables.InTx(ctx, opened, conn, func() error {
		_, err := conn.ExecContext(ctx, tables.In(quoted)("delete from {schema}idempotency_produced_message where subscriber_id = ''"))
		return err
	})
	switch number, _ := drivers.MySQLCode(err); {
	// Operators need not delete, so they may use a reader.
	case number == sqlstate.Denied:
		err = nil
	// The readers of Aurora do not set read_only.
	case tables.IsOn(s.engineReadOnly):
		err = errReadOnly
	case number == sqlstate.CannotLog:
		err = fmt.Errorf("%w: the server cannot log deletions; set binlog_format to ROW or MIXED: %w", idempotency.ErrSetup, err)
	}
	return opened, quoted, s.identity, err
}

// migrate implements [dialect]. Each statement commits, and other instances may execute the same ones. So a step that stopped
// half-way begins anew, and what exists is left alone.
func (d mySQL) migrate(ctx context.Context, db *sql.DB, set Set, schema string, steps []step) error {
	quoted, err := MySQLSchema(ctx, db, schema)
	if err != nil {
		return err
	}
	version, err := d.version(ctx, db, set, quoted)
	switch number, _ := drivers.MySQLCode(err); {
	// An unreadable comment does not matter if the set has only one step.
	case version >= latest(steps):
		return nil
	// The server hides whether a table exists from a user who may not read it. That user may still be allowed to create it.
	case number == sqlstate.Denied && !set.isStore():
	case err != nil:
		return err
	}
	return ExecuteOnMySQL(ctx, db, quoted, textsAfter(version, steps, quoted)...)
}

// ExecuteOnMySQL executes the steps, whose statements end with a semicolon and a new line. schema is quoted, with a dot.
func ExecuteOnMySQL(ctx context.Context, db *sql.DB, schema string, steps ...string) error {
	_, isVitess, err := tables.FindVitess(ctx, db)
	if err != nil {
		return err
	}
	conn, err := db.Conn(ctx)
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()
	// The pool must not reuse a session with the short timeout below.
	defer drivers.Discard(conn)
	// Events queue behind a statement that waits for its lock, so the migration gives up soon and tries again later.
	setting := "set session lock_wait_timeout = 1"
	if isVitess {
		// Vitess ignores that timeout. With another strategy, it would answer before it has made a table.
		setting = "set ddl_strategy = 'direct'"
	}
	if _, err := conn.ExecContext(ctx, setting); err != nil {
		return err
	}
	for _, step := range steps {
		for statement := range strings.SplitSeq(strings.TrimSuffix(strings.TrimSpace(step), ";"), ";\n") {
			if err := migrateMySQL(ctx, conn, schema, statement); err != nil {
				return err
			}
		}
	}
	return nil
}

func migrateMySQL(ctx context.Context, conn *sql.Conn, schema, statement string) error {
	for {
		_, err := conn.ExecContext(ctx, statement)
		switch number, _ := drivers.MySQLCode(err); number {
		case sqlstate.NoDatabase:
			_, err = conn.ExecContext(ctx, "create database if not exists "+strings.TrimSuffix(schema, "."))
		case sqlstate.LockWaitTimeout, sqlstate.Deadlock:
			err = pause(ctx)
		case sqlstate.TableExists, sqlstate.DuplicateColumn, sqlstate.DuplicateIndex, sqlstate.CannotDrop, sqlstate.Duplicate:
			return nil
		default:
			return err
		}
		if err != nil {
			return err
		}
	}
}
