package proxy

import (
	"bytes"
	"database/sql/driver"
	"io"
	"reflect"
)

// driverRows keeps a crash from closing a connection while its rows are being read. Any of the
// service's goroutines may be reading at that moment, and the SQLite drivers would then use memory
// that they've already freed.
type driverRows struct {
	conn     *driverConn
	realRows driver.Rows
	columns  []string
}

var (
	_ driver.RowsNextResultSet              = (*driverRows)(nil)
	_ driver.RowsColumnTypeDatabaseTypeName = (*driverRows)(nil)
	_ driver.RowsColumnTypeLength           = (*driverRows)(nil)
	_ driver.RowsColumnTypeNullable         = (*driverRows)(nil)
	_ driver.RowsColumnTypePrecisionScale   = (*driverRows)(nil)
	_ driver.RowsColumnTypeScanType         = (*driverRows)(nil)
)

// useRows calls use with the real rows while holding the connection's lock. It does nothing if the
// connection is closed or the rows don't implement T, so callers start out with the result for that
// case.
func useRows[T driver.Rows](r *driverRows, use func(rows T)) {
	r.conn.mu.Lock()
	defer r.conn.mu.Unlock()

	if rows, ok := r.realRows.(T); ok && !r.conn.isClosed {
		use(rows)
	}
}

func (r *driverRows) Columns() []string {
	return r.columns
}

func (r *driverRows) Next(dest []driver.Value) error {
	err := r.conn.instance.closedErr
	useRows(r, func(rows driver.Rows) {
		err = rows.Next(dest)

		// Copy byte slices, because they may point into the connection's memory and Scan reads them
		// without the lock.
		for i, value := range dest {
			if data, ok := value.([]byte); ok {
				dest[i] = bytes.Clone(data)
			}
		}
	})
	return err
}

func (r *driverRows) Close() (err error) {
	useRows(r, func(rows driver.Rows) { err = rows.Close() })
	return err
}

func (r *driverRows) HasNextResultSet() (has bool) {
	useRows(r, func(rows driver.RowsNextResultSet) { has = rows.HasNextResultSet() })
	return has
}

func (r *driverRows) NextResultSet() error {
	err := io.EOF
	useRows(r, func(rows driver.RowsNextResultSet) {
		err = rows.NextResultSet()
		if err != nil {
			return
		}
		r.columns = rows.Columns()
	})
	return err
}

// The remaining methods are for ORMs, which ask for column types. If the real driver doesn't
// provide one, the method returns the default that database/sql would use.

func (r *driverRows) ColumnTypeScanType(i int) reflect.Type {
	scanType := reflect.TypeFor[any]()
	useRows(r, func(rows driver.RowsColumnTypeScanType) { scanType = rows.ColumnTypeScanType(i) })
	return scanType
}

func (r *driverRows) ColumnTypeDatabaseTypeName(i int) (name string) {
	useRows(r, func(rows driver.RowsColumnTypeDatabaseTypeName) { name = rows.ColumnTypeDatabaseTypeName(i) })
	return name
}

func (r *driverRows) ColumnTypeNullable(i int) (nullable, ok bool) {
	useRows(r, func(rows driver.RowsColumnTypeNullable) { nullable, ok = rows.ColumnTypeNullable(i) })
	return nullable, ok
}

func (r *driverRows) ColumnTypeLength(i int) (length int64, ok bool) {
	useRows(r, func(rows driver.RowsColumnTypeLength) { length, ok = rows.ColumnTypeLength(i) })
	return length, ok
}

func (r *driverRows) ColumnTypePrecisionScale(i int) (precision, scale int64, ok bool) {
	useRows(r, func(rows driver.RowsColumnTypePrecisionScale) {
		precision, scale, ok = rows.ColumnTypePrecisionScale(i)
	})
	return precision, scale, ok
}
