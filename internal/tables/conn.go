package tables

import (
	"context"
	"database/sql"
)

// Conn runs the library's own statements on a connection, adapting them and their arguments to the
// dialect. Handlers' statements go directly to the embedded [sql.Conn].
//
// The promoted QueryRowContext doesn't adapt its query, so use [Conn.Scan] instead.
type Conn struct {
	*sql.Conn

	dialect Dialect
}

// ExecContext runs a statement that returns no rows.
func (c Conn) ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error) {
	query, args, err := c.runLeading(ctx, query, args)
	if err != nil {
		return nil, err
	}
	return c.Conn.ExecContext(ctx, query, args...)
}

// QueryContext runs a query and returns its rows.
func (c Conn) QueryContext(ctx context.Context, query string, args ...any) (*sql.Rows, error) {
	query, args, err := c.runLeading(ctx, query, args)
	if err != nil {
		return nil, err
	}
	return c.Conn.QueryContext(ctx, query, args...)
}

// Scan runs a query and scans its first row into dest.
func (c Conn) Scan(ctx context.Context, query string, args []any, dest ...any) error {
	query, args, err := c.runLeading(ctx, query, args)
	if err != nil {
		return err
	}
	return c.Conn.QueryRowContext(ctx, query, args...).Scan(dest...)
}

// Read runs a query whose result may be of any size, and passes the rows to scan. It uses
// [Conn.Unlimited], so on Vitess it must not be called in a transaction.
func (c Conn) Read(ctx context.Context, query string, args []any, scan func(rows *sql.Rows) error) error {
	return c.Unlimited(ctx, func() error {
		rows, err := c.QueryContext(ctx, query, args...) //nolint:rowserrcheck // scan checks rows.Err.
		if err != nil {
			return err
		}
		defer func() { _ = rows.Close() }()

		return scan(rows)
	})
}

// runLeading runs any statements that the dialect has to send ahead of the rest of a query. It
// returns that rest and its arguments, ready for the driver.
func (c Conn) runLeading(ctx context.Context, query string, args []any) (string, []any, error) {
	adapted, err := c.dialect.adapt(query, args)
	if err != nil {
		return "", nil, err
	}

	for _, statement := range adapted.leading {
		if _, err := c.Conn.ExecContext(ctx, statement); err != nil {
			return "", nil, err
		}
	}
	return adapted.query, adapted.args, nil
}

// EachRow adapts a function that scans a single row for use with [Conn.Read].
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

// Affected takes the results of ExecContext and returns the number of rows that the statement
// changed.
func Affected(result sql.Result, err error) (int64, error) {
	if err != nil {
		return 0, err
	}
	return result.RowsAffected()
}

// Rows is a query result from either pgx or database/sql.
type Rows interface {
	Next() bool
	Scan(dest ...any) error
	Err() error
}
