package tables

import (
	"context"
	"database/sql"
	"fmt"
	"regexp"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/session"
	"github.com/watermill-idempotency/idempotency/internal/sqlstate"
)

// Begin implements [Dialect]. For a handler, the statement of the claim does it.
func (d MySQL) Begin(ctx context.Context, conn *sql.Conn, forHandler bool) error {
	if forHandler {
		return nil
	}
	// REPEATABLE READ would lock gaps in which others insert. A handler may have set the session's clock, or that COMMIT begins
	// another transaction.
	_, err := Conn{conn, d}.ExecContext(ctx, "set timestamp = default, completion_type = default, autocommit = 1;\nset transaction isolation level read committed;\nstart transaction read write")
	return err
}

// Check implements [Dialect]. Commit does it, in the same round trip.
func (MySQL) Check(context.Context, *sql.Conn, string) error { return nil }

// Commit implements [Dialect]. Statements such as CREATE TABLE end the transaction and its savepoint. A handler may have set
// completion_type, so that COMMIT and ROLLBACK would begin another transaction.
func (d MySQL) Commit(ctx context.Context, conn *sql.Conn) error {
	_, err := Conn{conn, d}.ExecContext(ctx, "release savepoint idempotency_claim;\ncommit and no chain no release")
	if number, _ := sqlstate.MySQL(err); number == sqlstate.NoSavepoint {
		return session.ErrEnded
	}
	return err
}

// IsGone implements [Dialect]. A deadlock rolls back everything, and a lock timeout what the server's settings say.
func (MySQL) IsGone(ctx context.Context, conn *sql.Conn) bool {
	_, inTx := conn.ExecContext(context.WithoutCancel(ctx), "set transaction read write") // which fails in a transaction
	return inTx == nil
}

// Rollback implements [Dialect].
func (MySQL) Rollback() string { return "rollback and no chain no release;\ndo release_all_locks()" }

// IsEnded implements [Dialect]. ROLLBACK always succeeds.
func (MySQL) IsEnded(error) bool { return false }

// claim implements [Dialect].
func (MySQL) claim(ctx context.Context, conn Conn, text string, args []any) (c Claimed, err error) {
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
	number, _ := sqlstate.MySQL(err)
	return number == sqlstate.Duplicate
}

// firstWords finds the first two words after comments, with which sqlc begins its statements.
var firstWords = regexp.MustCompile(`^(?s:\s|--[^\n]*\n|#[^\n]*\n|/\*[^!].*?\*/)*(\w+)\s*(\w*)`)

// Refuse implements [Dialect]. Such a statement commits the claim. If the handler fails afterwards, the event would be lost.
func (MySQL) Refuse(statement string) error {
	words := firstWords.FindStringSubmatch(statement)
	if words == nil || strings.EqualFold(words[2], "temporary") {
		return nil
	}
	switch strings.ToLower(words[1]) {
	case "alter", "analyze", "begin", "check", "create", "drop", "flush", "grant", "lock", "optimize", "rename", "repair", "revoke", "start", "truncate", "unlock":
		return fmt.Errorf("%s commits the transaction on MySQL; execute it outside of handlers", strings.ToUpper(words[1]))
	}
	return nil
}

// Committed implements [Dialect].
func (MySQL) Committed(context.Context, time.Time, Exec) error { return nil }

// Isolation implements [Dialect].
func (MySQL) Isolation(ctx context.Context, conn *sql.Conn) (sql.IsolationLevel, error) {
	var variable, name string // which depends on the version
	err := conn.QueryRowContext(ctx, "show variables where variable_name in ('transaction_isolation', 'tx_isolation')").Scan(&variable, &name)
	return map[string]sql.IsolationLevel{
		"READ-UNCOMMITTED": sql.LevelReadUncommitted, "READ-COMMITTED": sql.LevelReadCommitted,
		"REPEATABLE-READ": sql.LevelSnapshot, "SERIALIZABLE": sql.LevelSerializable,
	}[name], err
}

// Judge implements [Dialect].
func (MySQL) Judge(err error) idempotency.Fault { return sqlstate.Fault(err) }

// IsEmbedded implements [Dialect].
func (MySQL) IsEmbedded() bool { return false }
