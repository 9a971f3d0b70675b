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

// Querier is a pool, a connection or a transaction.
type Querier interface {
	QueryContext(ctx context.Context, query string, args ...any) (*sql.Rows, error)
}

// QueryEach runs a query and calls visit for each row.
func QueryEach(ctx context.Context, q Querier, visit func(*sql.Rows) error, query string, args ...any) error {
	rows, err := q.QueryContext(ctx, query, args...) //nolint:rowserrcheck // EachRow checks rows.Err.
	if err != nil {
		return err
	}
	defer func() { _ = rows.Close() }()

	return EachRow(visit)(rows)
}

// ScanFunc scans the current row into dest.
type ScanFunc[T any] func(rows *sql.Rows, dest *T) error

// QueryAll runs a query and returns all its rows. If the result breaks off, it returns the rows so
// far along with the error. If a row can't be scanned, it returns no rows.
func QueryAll[T any](ctx context.Context, q Querier, scan ScanFunc[T], query string, args ...any) ([]T, error) {
	var results []T
	collect := func(rows *sql.Rows) error {
		// Scanning in place avoids an allocation per row.
		var zero T
		results = append(results, zero)
		if err := scan(rows, &results[len(results)-1]); err != nil {
			results = nil
			return err
		}
		return nil
	}

	err := QueryEach(ctx, q, collect, query, args...)
	return results, err
}

// ScanValue is the [ScanFunc] for a query with a single column.
func ScanValue[T any](rows *sql.Rows, dest *T) error {
	return rows.Scan(dest)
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
