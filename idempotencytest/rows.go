package idempotencytest

import (
	"bytes"
	"database/sql/driver"
	"io"
	"reflect"
)

// driverRows keeps a crash from closing a connection while its rows are in use. Any goroutine of the service may be reading then,
// and the drivers of SQLite would use memory that they have freed.
type driverRows struct {
	conn    *driverConn
	lower   driver.Rows
	columns []string
}

// query is [driverConn.do] for a statement that returns rows.
func (c *driverConn) query(text string, execute func() (driver.Rows, error)) (driver.Rows, error) {
	r := &driverRows{conn: c}
	return r, c.do(text, func() (err error) {
		if r.lower, err = execute(); err == nil {
			r.columns = r.lower.Columns()
		}
		return err
	})
}

// useRows calls use, unless the connection is closed or the real driver's rows do not implement T.
func useRows[T driver.Rows](r *driverRows, use func(lower T)) {
	r.conn.mu.Lock()
	defer r.conn.mu.Unlock()
	if lower, ok := r.lower.(T); ok && !r.conn.isGone {
		use(lower)
	}
}

func (r *driverRows) Columns() []string { return r.columns }

func (r *driverRows) Next(to []driver.Value) error {
	err := r.conn.start.gone
	useRows(r, func(lower driver.Rows) {
		err = lower.Next(to)
		// The bytes may belong to the connection, and Scan reads them without its lock.
		for i, value := range to {
			if data, ok := value.([]byte); ok {
				to[i] = bytes.Clone(data)
			}
		}
	})
	return err
}

func (r *driverRows) Close() (err error) {
	useRows(r, func(lower driver.Rows) { err = lower.Close() })
	return err
}

func (r *driverRows) HasNextResultSet() (has bool) {
	useRows(r, func(lower driver.RowsNextResultSet) { has = lower.HasNextResultSet() })
	return has
}

func (r *driverRows) NextResultSet() error {
	err := io.EOF
	useRows(r, func(lower driver.RowsNextResultSet) {
		if err = lower.NextResultSet(); err == nil {
			r.columns = lower.Columns()
		}
	})
	return err
}

// ORMs ask for the types of columns. If the real driver cannot answer, the following methods return the defaults of database/sql.

func (r *driverRows) ColumnTypeScanType(i int) reflect.Type {
	scanType := reflect.TypeFor[any]()
	useRows(r, func(lower driver.RowsColumnTypeScanType) { scanType = lower.ColumnTypeScanType(i) })
	return scanType
}

func (r *driverRows) ColumnTypeDatabaseTypeName(i int) (name string) {
	useRows(r, func(lower driver.RowsColumnTypeDatabaseTypeName) { name = lower.ColumnTypeDatabaseTypeName(i) })
	return name
}

func (r *driverRows) ColumnTypeNullable(i int) (is, ok bool) {
	useRows(r, func(lower driver.RowsColumnTypeNullable) { is, ok = lower.ColumnTypeNullable(i) })
	return is, ok
}

func (r *driverRows) ColumnTypeLength(i int) (length int64, ok bool) {
	useRows(r, func(lower driver.RowsColumnTypeLength) { length, ok = lower.ColumnTypeLength(i) })
	return length, ok
}

func (r *driverRows) ColumnTypePrecisionScale(i int) (precision, scale int64, ok bool) {
	useRows(r, func(lower driver.RowsColumnTypePrecisionScale) {
		precision, scale, ok = lower.ColumnTypePrecisionScale(i)
	})
	return precision, scale, ok
}
