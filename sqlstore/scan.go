package sqlstore

import (
	"cmp"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"slices"

	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/database/sqltext"
)

// scanFunc has the real driver scan one column of the current row into dest.
type scanFunc func(row []driver.Value, index int, dest any) error

// scanningRows lets pgx scan the destinations that database/sql doesn't support, such as a slice
// for an array or a struct for JSON.
type scanningRows struct {
	proxyRows

	scanWithDriver scanFunc
	current        []driver.Value
}

var _ driver.RowsColumnScanner = (*scanningRows)(nil)

// withDriverScans wraps rows in a [scanningRows] on PostgreSQL. Other databases' drivers would gain
// nothing, and database/sql locks the connection during ScanColumn, so on SQLite, a [sql.Scanner]
// could no longer run a query in the same transaction.
func (c *conn) withDriverScans(rows proxyRows, scan scanFunc) driver.Rows {
	if c.store.parts.Levels.Syntax != sqltext.PostgreSQL {
		return rows
	}
	return &scanningRows{proxyRows: rows, scanWithDriver: scan}
}

// NextRow implements [driver.RowsColumnScanner].
func (r *scanningRows) NextRow() error {
	if r.current == nil {
		r.current = make([]driver.Value, len(r.Columns()))
	}
	return r.Next(r.current)
}

// ScanColumn implements [driver.RowsColumnScanner]. Asking the real driver is slower, so
// database/sql converts the value whenever pgx would have left that to database/sql too.
func (r *scanningRows) ScanColumn(scanCtx driver.ScanContext, index int, dest any) error {
	value := r.current[index]

	if !drivers.PgxScansItself(dest) {
		err := sql.ConvertAssign(scanCtx, dest, value)
		if err == nil || !drivers.IsPgxAdapter(dest) {
			return err
		}
	}

	err := r.scanWithDriver(r.current, index, dest)
	if !errors.Is(err, drivers.ErrPgxUnavailable) {
		return err
	}

	// The driver may not be pgx at all, in which case this is what its pool would do.
	if err := sql.ConvertAssign(scanCtx, dest, value); err != nil {
		return fmt.Errorf("%w; inside a handler, scan JSON into a []byte and unmarshal it, "+
			"and scan an array or a range through pgx's pgtype.Map.SQLScanner", err)
	}
	return nil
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
