//go:build go1.27

package sqlstore

import (
	"cmp"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"slices"

	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
)

// Since Go 1.27, a driver can scan a column itself, and pgx does so for destinations that
// database/sql doesn't support, such as a slice for an array or a struct for JSON. The proxy's rows
// let database/sql convert the value first, since that's faster and almost always enough, and turn
// to the real driver only if it fails.

var (
	_ driver.RowsColumnScanner = (*streamedRows)(nil)
	_ driver.RowsColumnScanner = (*bufferedRows)(nil)
)

// NextRow implements [driver.RowsColumnScanner].
func (r *streamedRows) NextRow() error {
	r.current = r.resize(r.current)
	return r.Next(r.current)
}

// ScanColumn implements [driver.RowsColumnScanner].
func (r *streamedRows) ScanColumn(scanCtx driver.ScanContext, index int, dest any) error {
	err := sql.ConvertAssign(scanCtx, dest, r.current[index])
	if err == nil || !drivers.MayNeedDriver(dest) {
		return err
	}

	// The real rows are still on this row, but they can only scan all of its columns at once.
	dests := slices.Repeat([]any{ignoredColumn{}}, len(r.current))
	dests[index] = dest
	err = r.inner.Scan(dests...)

	// Remove the column's index and name from the error, because the caller adds them again.
	return cmp.Or(r.inner.Err(), errors.Unwrap(err), err)
}

// NextRow implements [driver.RowsColumnScanner].
func (r *bufferedRows) NextRow() error {
	r.current = r.resize(r.current)
	return r.Next(r.current)
}

// ScanColumn implements [driver.RowsColumnScanner].
func (r *bufferedRows) ScanColumn(scanCtx driver.ScanContext, index int, dest any) error {
	value := r.current[index]
	convertErr := sql.ConvertAssign(scanCtx, dest, value)
	if convertErr == nil || !drivers.MayNeedDriver(dest) {
		return convertErr
	}

	// The real rows have been closed, so the driver has to decode the buffered value.
	err := drivers.ScanWithPgx(r.source, r.ColumnTypeDatabaseTypeName(index), value, dest)
	if errors.Is(err, drivers.ErrNoPgxType) {
		return fmt.Errorf("%w; inside a handler, scan this column into a string or a sql.Scanner, "+
			"such as the one from pgx's pgtype.Map.SQLScanner", convertErr)
	}
	return err
}

// resize returns a row with one value for each column, reusing row if it fits.
func (c columns) resize(row []driver.Value) []driver.Value {
	if len(row) == len(c) {
		return row
	}
	return make([]driver.Value, len(c))
}

// ignoredColumn is a destination that discards its value.
type ignoredColumn struct{}

func (ignoredColumn) Scan(any) error {
	return nil
}
