package tables

import (
	"context"
	"database/sql"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
)

// Conn executes the library's own statements on a connection. The statements of handlers go straight to the embedded [sql.Conn].
type Conn struct {
	*sql.Conn
	dialect Dialect
}

// ExecContext executes a statement.
func (c Conn) ExecContext(ctx context.Context, text string, args ...any) (sql.Result, error) {
	text, args, err := c.dialect.prepare(ctx, c.Conn, text, args)
	if err != nil {
		return nil, err
	}
	return c.Conn.ExecContext(ctx, text, args...)
}

// QueryContext executes a query.
func (c Conn) QueryContext(ctx context.Context, text string, args ...any) (*sql.Rows, error) {
	text, args, err := c.dialect.prepare(ctx, c.Conn, text, args)
	if err != nil {
		return nil, err
	}
	return c.Conn.QueryContext(ctx, text, args...)
}

// Scan executes a query and scans its first row.
func (c Conn) Scan(ctx context.Context, text string, args []any, to ...any) error {
	text, args, err := c.dialect.prepare(ctx, c.Conn, text, args)
	if err != nil {
		return err
	}
	return c.QueryRowContext(ctx, text, args...).Scan(to...)
}

// Read executes a query whose result may be of any size, outside of transactions.
func (c Conn) Read(ctx context.Context, query string, args []any, scan func(rows *sql.Rows) error) error {
	return c.Unlimited(ctx, func() error {
		rows, err := c.QueryContext(ctx, query, args...) //nolint:rowserrcheck // scan does
		if err != nil {
			return err
		}
		defer func() { _ = rows.Close() }()
		return scan(rows)
	})
}

// EachRow returns a function for [Conn.Read] that calls scan for each row.
func EachRow(scan func(row *sql.Rows) error) func(rows *sql.Rows) error {
	return func(rows *sql.Rows) error {
		for rows.Next() {
			if err := scan(rows); err != nil {
				return err
			}
		}
		return rows.Err()
	}
}

// Rows are those of pgx or of database/sql.
type Rows interface {
	Next() bool
	Scan(dest ...any) error
	Err() error
}

// LastStatement returns the statement at the end of a text. A semicolon at the end of a line separates statements.
func LastStatement(text string) string { return text[strings.LastIndex(text, ";\n")+1:] }

// InTx runs do between BEGIN and COMMIT.
func InTx(ctx context.Context, d Dialect, conn *sql.Conn, do func() error) error {
	err := d.Begin(ctx, conn)
	if err == nil {
		err = do()
	}
	if err == nil {
		_, err = conn.ExecContext(ctx, "commit")
	}
	if err != nil {
		_ = Rollback(ctx, d, conn)
	}
	Conn{conn, d}.Restore(ctx, true)
	return err
}

// Rollback undoes the transaction on conn, if there is one, even if ctx has ended. If it fails, the pool closes the connection.
func Rollback(ctx context.Context, d Dialect, conn *sql.Conn) error {
	// A live context stays in force for a server, which may never answer.
	if ctx.Err() != nil || d.IsEmbedded() {
		ctx = context.WithoutCancel(ctx)
	}
	_, err := Conn{conn, d}.ExecContext(ctx, d.Rollback())
	if err == nil || d.IsEnded(err) {
		return nil
	}
	drivers.Discard(conn)
	return err
}

// Affected returns the number of rows that a statement has changed.
func Affected(result sql.Result, err error) (int64, error) {
	if err != nil {
		return 0, err
	}
	return result.RowsAffected()
}
