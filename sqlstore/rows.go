package sqlstore

import (
	"database/sql"
	"database/sql/driver"
	"io"
)

// proxyRows lists the optional interfaces that the proxy driver's rows implement.
type proxyRows interface {
	driver.RowsColumnTypeDatabaseTypeName
	driver.RowsColumnTypeLength
	driver.RowsColumnTypeNullable
	driver.RowsColumnTypePrecisionScale
	driver.RowsColumnTypeScanType
	driver.RowsNextResultSet
}

// streamedRows adapts the real pool's [*sql.Rows] to [driver.Rows], one row at a time.
type streamedRows struct {
	columns

	inner *sql.Rows
}

var _ proxyRows = (*streamedRows)(nil)

// newStreamedRows takes ownership of rows, and closes them if it fails.
func newStreamedRows(rows *sql.Rows) (*streamedRows, error) {
	types, err := rows.ColumnTypes()
	if err != nil {
		_ = rows.Close()
		return nil, err
	}
	return &streamedRows{columns: types, inner: rows}, nil
}

// Next implements [driver.Rows].
func (r *streamedRows) Next(dest []driver.Value) error {
	if !r.inner.Next() {
		return errOrEOF(r.inner.Err())
	}

	// Scanning into *any yields the driver's values without converting them.
	pointers := make([]any, len(dest))
	for i := range dest {
		pointers[i] = (*any)(&dest[i])
	}
	return r.inner.Scan(pointers...)
}

// HasNextResultSet implements [driver.RowsNextResultSet]. [sql.Rows] has no such method, but it
// closes itself at the end of its last result set, and Columns fails from then on.
func (r *streamedRows) HasNextResultSet() bool {
	_, err := r.inner.Columns()
	return err == nil
}

// NextResultSet implements [driver.RowsNextResultSet].
func (r *streamedRows) NextResultSet() error {
	if !r.inner.NextResultSet() {
		return errOrEOF(r.inner.Err())
	}

	var err error
	r.columns, err = r.inner.ColumnTypes()
	return err
}

// Close implements [driver.Rows].
func (r *streamedRows) Close() error {
	return r.inner.Close()
}

func errOrEOF(err error) error {
	if err != nil {
		return err
	}
	return io.EOF
}
