package sqlstore

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"slices"

	"github.com/watermill-idempotency/idempotency/internal/database/handlertx"
	"github.com/watermill-idempotency/idempotency/internal/database/sqltext"
)

// executor is a *sql.Conn or a *sql.Tx from the real pool.
type executor interface {
	ExecContext(ctx context.Context, text string, args ...any) (sql.Result, error)
	QueryContext(ctx context.Context, text string, args ...any) (*sql.Rows, error)
	PrepareContext(ctx context.Context, text string) (*sql.Stmt, error)
}

// executeFunc runs a statement on target.
type executeFunc func(target executor) error

// statement is the proxy driver's [driver.Stmt]. Nothing is prepared until it's executed, because
// only the context of that call shows which real connection to use.
type statement struct {
	conn        *conn
	text        string
	mustPrepare bool

	// prepared is the real prepared statement, if there is one. It's valid only on preparedOn.
	prepared   *sql.Stmt
	preparedOn executor
}

var (
	_ driver.StmtExecContext  = (*statement)(nil)
	_ driver.StmtQueryContext = (*statement)(nil)
)

// Prepare implements [driver.Conn].
//
// A [conn] is never reused, so outside a transaction, database/sql calls Prepare again for every
// execution. Most statements are therefore passed on as plain SQL, which pgx caches anyway. There
// are two exceptions: MySQL rounds floats unless the statement is prepared, and lib/pq keeps the
// state of a COPY in its prepared statement.
func (c *conn) Prepare(text string) (driver.Stmt, error) {
	syntax := c.store.parts.Levels.Syntax
	mustPrepare := syntax == sqltext.MySQL || syntax.Effects(text).Verb == "copy"
	return &statement{conn: c, text: text, mustPrepare: mustPrepare}, nil
}

// ExecContext implements [driver.StmtExecContext].
func (s *statement) ExecContext(ctx context.Context, values []driver.NamedValue) (driver.Result, error) {
	args := toArgs(values)

	var result sql.Result
	err := s.conn.run(ctx, s.text, args, func(target executor) (err error) {
		result, err = s.execOn(ctx, target, args)
		if err == nil && s.conn.eventTx != nil && affectsNoRows(result) {
			s.conn.eventTx.NoteRowCountsLocked(handlertx.RowCount{Text: s.text})
		}
		return err
	})
	return result, err
}

func affectsNoRows(result sql.Result) bool {
	rows, err := result.RowsAffected()
	return err == nil && rows == 0
}

// QueryContext implements [driver.StmtQueryContext]. Rows are streamed from the pool, but buffered
// in an event's transaction.
func (s *statement) QueryContext(ctx context.Context, values []driver.NamedValue) (driver.Rows, error) {
	args := toArgs(values)

	// This can't use [conn.run], because the type of rows depends on where the query runs.
	joined, err := s.conn.join(ctx)
	if err != nil {
		return nil, err
	}
	defer joined.Leave()

	if s.conn.eventTx == nil {
		return s.queryStreamed(ctx, args)
	}
	return s.queryBuffered(ctx, args)
}

func (s *statement) queryStreamed(ctx context.Context, args []any) (driver.Rows, error) {
	var rows *streamedRows
	err := s.conn.runOnPool(ctx, s.text, func(target executor) (err error) {
		rows, err = s.queryOn(ctx, target, args)
		return err
	})
	if err != nil {
		return nil, err
	}
	return s.conn.withDriverScans(rows, rows.scanWithDriver), nil
}

func (s *statement) queryBuffered(ctx context.Context, args []any) (driver.Rows, error) {
	var (
		rows   *bufferedRows
		source *sql.Conn
	)
	err := s.conn.runInEvent(ctx, s.text, args, func(target executor) error {
		streamed, err := s.queryOn(ctx, target, args)
		if err != nil {
			return err
		}

		rows = bufferRows(streamed)
		source = s.conn.eventTx.conn.Conn

		// Without RETURNING, there are no columns, and no way to tell whether rows have changed.
		if rows.err == nil && len(rows.columns) > 0 && len(rows.remaining) == 0 {
			s.conn.eventTx.NoteRowCountsLocked(handlertx.RowCount{Text: s.text})
		}
		return rows.err
	})

	// If reading failed partway, the handler gets the error where it would on a pool: from the
	// rows, after the ones that were read.
	isErrorInRows := rows != nil && rows.err != nil
	if err != nil && !isErrorInRows {
		return nil, err
	}

	eventTx, from := s.conn.eventTx, s.conn.source
	rows.onCutShort = func() { eventTx.NoteUnreadRows(ctx, from) }
	return s.conn.withDriverScans(rows, rows.scanWithDriver(source)), nil
}

// Close implements [driver.Stmt].
func (s *statement) Close() error {
	if s.prepared == nil {
		return nil
	}

	eventTx := s.conn.eventTx
	if eventTx == nil {
		return s.prepared.Close()
	}
	return eventTx.Do(context.Background(), func() error {
		eventTx.prepared.remove(s.prepared)
		return s.prepared.Close()
	})
}

// NumInput implements [driver.Stmt]. It returns -1, which leaves checking the number of arguments
// to the real driver.
func (s *statement) NumInput() int {
	return -1
}

// Exec is required by [driver.Stmt], but database/sql always calls ExecContext instead.
func (s *statement) Exec([]driver.Value) (driver.Result, error) {
	return nil, driver.ErrSkip
}

// Query is required by [driver.Stmt], but database/sql always calls QueryContext instead.
func (s *statement) Query([]driver.Value) (driver.Rows, error) {
	return nil, driver.ErrSkip
}

func (s *statement) execOn(ctx context.Context, target executor, args []any) (sql.Result, error) {
	s.prepareIfNeeded(ctx, target)

	if s.prepared != nil {
		return s.prepared.ExecContext(ctx, args...)
	}
	return target.ExecContext(ctx, s.text, args...)
}

func (s *statement) queryOn(ctx context.Context, target executor, args []any) (*streamedRows, error) {
	s.prepareIfNeeded(ctx, target)

	var (
		rows *sql.Rows
		err  error
	)
	if s.prepared != nil {
		rows, err = s.prepared.QueryContext(ctx, args...)
	} else {
		rows, err = target.QueryContext(ctx, s.text, args...)
	}
	if err != nil {
		return nil, err
	}
	return newStreamedRows(rows)
}

// prepareIfNeeded prepares the statement on target, unless that's unnecessary or has already been
// tried.
func (s *statement) prepareIfNeeded(ctx context.Context, target executor) {
	if !s.mustPrepare || s.preparedOn == target {
		return
	}
	if s.prepared != nil {
		_ = s.prepared.Close() // It belongs to a target that's no longer in use.
	}

	// If preparing fails, the statement runs as plain SQL, which reveals the error.
	s.prepared, _ = target.PrepareContext(ctx, s.text)
	s.preparedOn = target

	if eventTx := s.conn.eventTx; eventTx != nil && s.prepared != nil {
		eventTx.prepared.add(s.prepared)
	}
}

// toArgs converts a driver's arguments back to the form that database/sql accepts.
func toArgs(values []driver.NamedValue) []any {
	args := make([]any, len(values))
	for i, value := range values {
		if value.Name == "" {
			args[i] = value.Value
		} else {
			args[i] = sql.Named(value.Name, value.Value)
		}
	}
	return args
}

// preparedSet holds the prepared statements that a handler hasn't closed yet. While the handler is
// running, the session's mutex guards it.
type preparedSet struct {
	open []*sql.Stmt
}

func (p *preparedSet) add(stmt *sql.Stmt) {
	p.open = append(p.open, stmt)
}

func (p *preparedSet) remove(stmt *sql.Stmt) {
	p.open = slices.DeleteFunc(p.open, func(open *sql.Stmt) bool { return open == stmt })
}

func (p *preparedSet) closeAll() {
	for _, stmt := range p.open {
		_ = stmt.Close() // The COMMIT or ROLLBACK that follows reveals a broken connection.
	}
}
