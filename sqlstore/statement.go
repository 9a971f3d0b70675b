package sqlstore

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"slices"

	"github.com/watermill-idempotency/idempotency/internal/database/sqltext"
)

// executor is a connection or a transaction of the pool.
type executor interface {
	ExecContext(ctx context.Context, text string, args ...any) (sql.Result, error)
	QueryContext(ctx context.Context, text string, args ...any) (*sql.Rows, error)
	PrepareContext(ctx context.Context, text string) (*sql.Stmt, error)
}

// statement is a [driver.Stmt]. Only its execution shows which connection it belongs to.
type statement struct {
	conn        *conn
	text        string
	mustPrepare bool
	prepared    *sql.Stmt
	preparedOn  executor
}

// Prepare implements [driver.Conn]. database/sql calls it again for each execution outside of a transaction, so most statements
// stay texts, which pgx caches. But MySQL rounds the floats of a text, and lib/pq keeps the state of COPY in its statement.
func (c *conn) Prepare(text string) (driver.Stmt, error) {
	syntax := c.store.levels.Syntax
	return &statement{conn: c, text: text, mustPrepare: syntax == sqltext.MySQL || syntax.Effects(text).Verb == "copy"}, nil
}

// ExecContext implements [driver.StmtExecContext].
func (s *statement) ExecContext(ctx context.Context, named []driver.NamedValue) (result driver.Result, err error) {
	args := values(named)
	err = s.conn.run(ctx, s.text, args, func(on executor) (bool, error) {
		if s.prepare(ctx, on) {
			result, err = s.prepared.ExecContext(ctx, args...)
		} else {
			result, err = on.ExecContext(ctx, s.text, args...)
		}
		if err != nil {
			return false, err
		}
		affected, unknown := result.RowsAffected()
		return unknown == nil && affected == 0, nil
	})
	return result, err
}

// QueryContext implements [driver.StmtQueryContext].
func (s *statement) QueryContext(ctx context.Context, named []driver.NamedValue) (driver.Rows, error) {
	args := values(named)
	var streamed *rows
	var read *readRows
	err := s.conn.run(ctx, s.text, args, func(on executor) (isEmpty bool, err error) {
		var lower *sql.Rows
		if s.prepare(ctx, on) {
			lower, err = s.prepared.QueryContext(ctx, args...)
		} else {
			lower, err = on.QueryContext(ctx, s.text, args...)
		}
		if err != nil {
			return false, err
		}
		if streamed, err = newRows(lower); err != nil || s.conn.eventTx == nil {
			return false, err
		}
		read = readAll(streamed)
		return len(read.values) == 0, read.err
	})
	// The handler gets a late error where the pool would return it, after the rows before it.
	if read != nil && (err == nil || read.err != nil) {
		return read, nil //nolint:nilerr // The rows have the error.
	}
	return streamed, err
}

// prepare reports whether the pool's driver has prepared the statement. If that fails, executing the text shows why.
func (s *statement) prepare(ctx context.Context, on executor) bool {
	if s.mustPrepare && s.preparedOn != on {
		if s.prepared != nil {
			_ = s.prepared.Close()
		}
		s.prepared, _ = on.PrepareContext(ctx, s.text)
		s.preparedOn = on
		if s.prepared != nil && s.conn.eventTx != nil {
			s.conn.eventTx.prepared = append(s.conn.eventTx.prepared, s.prepared)
		}
	}
	return s.prepared != nil
}

// Close implements [driver.Stmt].
func (s *statement) Close() error {
	switch eventTx := s.conn.eventTx; {
	case s.prepared == nil:
		return nil
	case eventTx == nil:
		return s.prepared.Close()
	default:
		return eventTx.Do(context.Background(), func() error {
			eventTx.prepared = slices.DeleteFunc(eventTx.prepared, func(p *sql.Stmt) bool { return p == s.prepared })
			return s.prepared.Close()
		})
	}
}

// NumInput implements [driver.Stmt]. The pool's driver counts the arguments.
func (s *statement) NumInput() int { return -1 }

// database/sql calls Exec and Query only on drivers that know no contexts.

func (s *statement) Exec([]driver.Value) (driver.Result, error) { return nil, driver.ErrSkip }
func (s *statement) Query([]driver.Value) (driver.Rows, error)  { return nil, driver.ErrSkip }

func values(args []driver.NamedValue) []any {
	list := make([]any, len(args))
	for i, arg := range args {
		list[i] = arg.Value
		if arg.Name != "" {
			list[i] = sql.Named(arg.Name, arg.Value)
		}
	}
	return list
}
