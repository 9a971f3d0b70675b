package sqlstore

import (
	"cmp"
	"database/sql"
	"database/sql/driver"
	"errors"
	"slices"

	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/database/sqltext"
)

// scanFunc has the real driver scan one column of the current row into dest.
type scanFunc func(row []driver.Value, index int, dest any) error

// scanningRows lets pgx scan the destinations that database/sql doesn't support, such as a slice
// for an array or a struct for JSON. Drivers have been able to do that since Go 1.27, so the
// ScanColumn method is in a file that earlier versions skip.
type scanningRows struct {
	proxyRows

	scanWithDriver scanFunc
	current        []driver.Value
}

// withDriverScans wraps rows in a [scanningRows] on PostgreSQL. Other databases' drivers would gain
// nothing, and database/sql locks the connection during ScanColumn, so on SQLite, a [sql.Scanner]
// could no longer run a query in the same transaction.
func (c *conn) withDriverScans(rows proxyRows, scan scanFunc) driver.Rows {
	if c.store.parts.Levels.Syntax != sqltext.PostgreSQL {
		return rows
	}
	return &scanningRows{proxyRows: rows, scanWithDriver: scan}
}

// NextRow implements driver.RowsColumnScanner.
func (r *scanningRows) NextRow() error {
	if r.current == nil {
		r.current = make([]driver.Value, len(r.Columns()))
	}
	return r.Next(r.current)
}

// NextResultSet implements [driver.RowsNextResultSet].
func (r *scanningRows) NextResultSet() error {
	r.current = nil // The next set has its own columns.
	return r.proxyRows.NextResultSet()
}

// scanWithDriver is a [scanFunc]. The real rows are still on the current row, but they can only
// scan all of its columns at once.
func (r *streamedRows) scanWithDriver(row []driver.Value, index int, dest any) error {
	dests := slices.Repeat([]any{ignoredColumn{}}, len(row))
	dests[index] = dest
	err := r.inner.Scan(dests...)

	// Remove the column's index and name from the error, because database/sql adds them again.
	return cmp.Or(r.inner.Err(), errors.Unwrap(err), err)
}

// scanWithDriver returns a [scanFunc] for rows that were read from source. The real rows have been
// closed, so pgx has to decode the buffered value.
func (r *bufferedRows) scanWithDriver(source *sql.Conn) scanFunc {
	return func(row []driver.Value, index int, dest any) error {
		return drivers.ScanWithPgx(source, r.ColumnTypeDatabaseTypeName(index), row[index], dest)
	}
}

// ignoredColumn is a destination that discards its value.
type ignoredColumn struct{}

func (ignoredColumn) Scan(any) error {
	return nil
}
