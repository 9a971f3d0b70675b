package pooltest

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"

	"github.com/jackc/pgx/v5/pgconn"
)

// target is a *sql.DB, a *sql.Conn or a *sql.Tx.
type target interface {
	ExecContext(ctx context.Context, text string, args ...any) (sql.Result, error)
	QueryContext(ctx context.Context, text string, args ...any) (*sql.Rows, error)
	PrepareContext(ctx context.Context, text string) (*sql.Stmt, error)
}

// step is a part of a program that uses database/sql.
type step interface {
	run(ctx context.Context, r *recording, on target)
}

// recording has all that a program could observe.
type recording struct {
	db        *sql.DB
	lines     []string
	forgotten *sql.Tx
	kept      *sql.Conn
}

func (r *recording) note(values ...any) { r.lines = append(r.lines, fmt.Sprintln(values...)) }

// ok notes the result of a call, and reports whether it succeeded.
func (r *recording) ok(call string, err error) bool {
	// pgx wraps the server's error if the connection has yet to cache the statement.
	if cause, ok := errors.AsType[*pgconn.PgError](err); ok {
		err = cause
	}
	r.note(call, fmt.Sprintf("%T", err), err)
	return err == nil
}

type program []step

func (p program) run(ctx context.Context, r *recording, on target) {
	for _, s := range p {
		s.run(ctx, r, on)
	}
}

// call executes one statement.
type call struct {
	Text                             string
	Args                             []any
	IsQuery, IsPrepared, IsCancelled bool
	Limit                            int     // of the rows that it reads of each result set; 0 for all
	WhileOpen                        program // runs before the rows are read
}

func (c call) run(ctx context.Context, r *recording, on target) {
	exec := func(ctx context.Context, args ...any) (sql.Result, error) {
		return on.ExecContext(ctx, c.Text, args...)
	}
	query := func(ctx context.Context, args ...any) (*sql.Rows, error) {
		return on.QueryContext(ctx, c.Text, args...)
	}
	if c.IsPrepared {
		prepared, err := on.PrepareContext(ctx, c.Text)
		if !r.ok("Prepare", err) {
			return
		}
		defer func() { r.ok("Stmt.Close", prepared.Close()) }()
		exec, query = prepared.ExecContext, prepared.QueryContext
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	if c.IsCancelled {
		cancel()
	}
	if !c.IsQuery {
		if result, err := exec(ctx, c.Args...); r.ok(c.Text, err) && c.Args != nil {
			r.note(result.RowsAffected())
		}
		return
	}
	if rows, err := query(ctx, c.Args...); r.ok(c.Text, err) {
		defer func() { r.ok("Rows.Close", rows.Close()) }()
		c.WhileOpen.run(ctx, r, r.db)
		for c.read(r, rows); rows.NextResultSet(); {
			c.read(r, rows)
		}
		r.ok("Rows.Err", rows.Err())
	}
}

func (c call) read(r *recording, rows *sql.Rows) {
	types, err := rows.ColumnTypes()
	r.ok("ColumnTypes", err)
	values, places := make([]any, len(types)), make([]any, len(types))
	for i, t := range types {
		places[i] = &values[i]
		r.note(t.Name(), t.DatabaseTypeName(), t.ScanType(), fmt.Sprint(t.Nullable()), fmt.Sprint(t.Length()), fmt.Sprint(t.DecimalSize()))
	}
	for n := 0; (c.Limit == 0 || n < c.Limit) && rows.Next(); n++ {
		r.ok("Scan", rows.Scan(places...))
		r.note(fmt.Sprintf("%#v", values))
	}
}

// transaction runs a program between BeginTx and its end.
type transaction struct {
	Options sql.TxOptions
	Body    program
	End     string  // "commit", "rollback" or "cancel"
	Overlap program // runs in a second transaction, which begins before the end and commits after it
}

func (t transaction) run(ctx context.Context, r *recording, on target) {
	begin := r.db.BeginTx
	if conn, ok := on.(*sql.Conn); ok {
		begin = conn.BeginTx
	}
	short, cancel := context.WithCancel(ctx)
	defer cancel()
	tx, err := begin(short, &t.Options)
	if !r.ok("BeginTx", err) {
		return
	}
	t.Body.run(ctx, r, tx)
	if t.Overlap != nil {
		if second, err := r.db.BeginTx(ctx, &t.Options); r.ok("BeginTx", err) {
			defer func() {
				t.Overlap.run(ctx, r, second)
				r.ok("Commit", second.Commit())
			}()
		}
	}
	switch t.End {
	case "rollback":
		r.ok("Rollback", tx.Rollback())
	case "cancel":
		cancel()
		fallthrough
	default:
		// The error of a cancelled transaction depends on a race in database/sql.
		r.note("Commit", tx.Commit() == nil)
	}
}

// beside runs a program on the *sql.DB, although a transaction is open.
type beside program

func (b beside) run(ctx context.Context, r *recording, _ target) { program(b).run(ctx, r, r.db) }

// connection runs a program on a *sql.Conn.
type connection struct {
	Body        program
	IsDiscarded bool
}

func (c connection) run(ctx context.Context, r *recording, _ target) {
	conn, err := r.db.Conn(ctx)
	if !r.ok("Conn", err) {
		return
	}
	c.Body.run(ctx, r, conn)
	r.ok("Ping", conn.PingContext(ctx))
	r.ok("Raw", conn.Raw(func(conn any) (err error) {
		if joined, ok := conn.(interface{ Raw(func(any) error) error }); ok && known("`Conn.Raw`") {
			err = joined.Raw(func(inner any) error { conn = inner; return nil })
		}
		r.note(fmt.Sprintf("%T", conn))
		if c.IsDiscarded {
			return driver.ErrBadConn
		}
		return err
	}))
	r.ok("Conn.Close", conn.Close())
}

// copyIn uses the COPY protocol of lib/pq, which needs one prepared statement for all rows.
type copyIn []int

func (c copyIn) run(ctx context.Context, r *recording, on target) {
	prepared, err := on.PrepareContext(ctx, "COPY note (n) FROM STDIN")
	if !r.ok("Prepare", err) {
		return
	}
	defer func() { r.ok("Stmt.Close", prepared.Close()) }()
	for _, n := range c {
		_, err := prepared.ExecContext(ctx, n)
		r.ok("COPY", err)
	}
	_, err = prepared.ExecContext(ctx)
	r.ok("COPY", err)
}

// code is a step that is written by hand.
type code func(ctx context.Context, r *recording)

func (c code) run(ctx context.Context, r *recording, _ target) { c(ctx, r) }
