package tables

import (
	"context"
	"database/sql"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/database/nested"
	"github.com/watermill-idempotency/idempotency/internal/database/session"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/database/sqltext"
)

// Begin implements [Dialect].
func (d MySQL) Begin(ctx context.Context, conn *sql.Conn) error {
	// REPEATABLE READ would lock gaps in which others insert. A handler may have set the session's clock, or made COMMIT begin
	// another transaction.
	_, err := Conn{conn, d}.ExecContext(ctx, d.hideSet("set timestamp = default, completion_type = default, autocommit = 1;\nset transaction isolation level read committed;\nstart transaction read write"))
	return err
}

// hideSet changes a text that begins with SET and has more statements. ProxySQL would stop sharing the connection after it.
func (d MySQL) hideSet(text string) string {
	if d.isMulti {
		return "do 0;\n" + text
	}
	return text
}

// Check implements [Dialect]. Commit does the check, in the same round trip.
func (MySQL) Check(context.Context, *sql.Conn, string) error { return nil }

// Commit implements [Dialect]. Statements such as CREATE TABLE end the transaction and its savepoint. A handler may have set
// completion_type, so that COMMIT and ROLLBACK would begin another transaction.
func (d MySQL) Commit(ctx context.Context, conn *sql.Conn) error {
	_, err := Conn{conn, d}.ExecContext(ctx, "release savepoint idempotency_claim;\ncommit and no chain no release")
	return endedWithoutSavepoint(err)
}

func endedWithoutSavepoint(err error) error {
	if number, _ := drivers.MySQLCode(err); number == sqlstate.NoSavepoint {
		return session.ErrEnded
	}
	return err
}

// IsGone implements [Dialect]. A deadlock rolls back the whole transaction. After a lock timeout, a setting of the server
// decides.
func (MySQL) IsGone(ctx context.Context, conn *sql.Conn) bool {
	// This statement fails inside a transaction.
	_, err := conn.ExecContext(context.WithoutCancel(ctx), "set transaction read write")
	return err == nil
}

// Rollback implements [Dialect].
func (MySQL) Rollback() string { return "rollback and no chain no release;\ndo release_all_locks()" }

// IsEnded implements [Dialect]. ROLLBACK always succeeds.
func (MySQL) IsEnded(error) bool { return false }

// beginWithClaim implements [Dialect].
func (d MySQL) beginWithClaim(ctx context.Context, conn Conn, text string, args []any, isSerializable bool) (c Claimed, err error) {
	if isSerializable {
		text = d.hideSet("set transaction isolation level serializable;\n" + text)
	}
	result, err := conn.ExecContext(ctx, text, args...)
	if err != nil {
		return c, err
	}
	id, err := result.LastInsertId()
	c.At = time.UnixMicro(id / 2).UTC()
	return Claimed{Mark: c.At.Format("2006-01-02 15:04:05.000000"), At: c.At, IsNewSession: id%2 == 1}, err
}

// IsDuplicate implements [Dialect].
func (MySQL) IsDuplicate(err error) bool {
	number, _ := drivers.MySQLCode(err)
	return number == sqlstate.Duplicate
}

// Committed implements [Dialect].
func (MySQL) Committed(context.Context, time.Time, Exec) error { return nil }

// levels implements [Dialect]. The name of the variable depends on the version. A role may not see the body of a function.
func (MySQL) levels(ctx context.Context, db *sql.DB) (*nested.Levels, error) {
	var variable, name string
	err := db.QueryRowContext(ctx, "show variables where variable_name in ('transaction_isolation', 'tx_isolation')").Scan(&variable, &name)
	levels := &nested.Levels{Syntax: sqltext.MySQL, Default: nested.ParseLevel(name)}
	routinesErr := db.QueryRowContext(ctx, `select
		exists (select 1 from information_schema.triggers where event_object_schema = database() and `+triggerReads+`) or
		exists (select 1 from information_schema.routines where routine_schema = database() and `+functionReads+`)`).Scan(&levels.RoutinesRead)
	levels.RoutinesRead = levels.RoutinesRead || routinesErr != nil ||
		addReaders(ctx, db, levels, ownViews) != nil || addReaders(ctx, db, levels, readingDatabases) != nil
	return levels, err
}

// A body may read if it has a query, calls a procedure, or calls a function of another database.
const (
	bodyReads     = " regexp 'select|call|[.][a-z0-9_`]+[(]'"
	triggerReads  = `lower(action_statement)` + bodyReads
	functionReads = `routine_type = 'FUNCTION' and lower(coalesce(routine_definition, 'select'))` + bodyReads
)

// A statement reaches the objects of another database only by that database's name. A view there may be named like an own table.
const (
	ownViews         = `select table_name from information_schema.views where table_schema = database()`
	readingDatabases = `select event_object_schema from information_schema.triggers where ` + triggerReads + `
		union all select routine_schema from information_schema.routines where ` + functionReads + `
		union all select table_schema from information_schema.views where table_schema not in ('mysql', 'sys', coalesce(database(), ''))`
)

func addReaders(ctx context.Context, db *sql.DB, levels *nested.Levels, query string) error {
	rows, err := db.QueryContext(ctx, query)
	if err != nil {
		return err
	}
	defer func() { _ = rows.Close() }()
	for rows.Next() {
		var name string
		if err := rows.Scan(&name); err != nil {
			return err
		}
		levels.AddReader(name)
	}
	return rows.Err()
}

// Judge implements [Dialect].
func (MySQL) Judge(err error) idempotency.Fault { return sqlstate.Fault(err) }

// IsEmbedded implements [Dialect].
func (MySQL) IsEmbedded() bool { return false }
