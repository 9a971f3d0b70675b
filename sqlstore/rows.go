package sqlstore

import (
	"cmp"
	"database/sql"
	"database/sql/driver"
	"errors"
	"io"
	"reflect"
)

// rows are [driver.Rows] that come from the pool's driver one by one.
type rows struct {
	columns
	lower *sql.Rows
}

func newRows(lower *sql.Rows) (*rows, error) {
	types, err := lower.ColumnTypes()
	if err != nil {
		_ = lower.Close()
	}
	return &rows{types, lower}, err
}

// Next implements [driver.Rows].
func (r *rows) Next(to []driver.Value) error {
	if !r.lower.Next() {
		return cmp.Or(r.lower.Err(), io.EOF)
	}
	places := make([]any, len(to))
	for i := range to {
		places[i] = (*any)(&to[i])
	}
	return r.lower.Scan(places...)
}

// HasNextResultSet implements [driver.RowsNextResultSet]. database/sql closes rows at the end of their last result set.
func (r *rows) HasNextResultSet() bool {
	_, closed := r.lower.Columns()
	return closed == nil
}

// NextResultSet implements [driver.RowsNextResultSet].
func (r *rows) NextResultSet() (err error) {
	if !r.lower.NextResultSet() {
		return cmp.Or(r.lower.Err(), io.EOF)
	}
	r.columns, err = r.lower.ColumnTypes()
	return err
}

// Close implements [driver.Rows].
func (r *rows) Close() error { return r.lower.Close() }

// readRows are [driver.Rows] that have been read. A message's transaction has one connection, which unread rows would block for
// other statements and for COMMIT.
type readRows struct {
	resultSet
	later []resultSet
	// err follows the last row, and is nil once the handler has it.
	err error
}

type resultSet struct {
	columns
	values     [][]driver.Value
	isComplete bool
}

func readAll(from *rows) *readRows {
	var sets []resultSet
	var err error
	for err == nil {
		set := resultSet{columns: from.columns}
		for err == nil {
			row := make([]driver.Value, len(set.columns))
			if err = from.Next(row); err == nil {
				set.values = append(set.values, row)
			}
		}
		if set.isComplete = from.lower.Err() == nil; set.isComplete {
			err = from.NextResultSet()
		}
		sets = append(sets, set)
	}
	if errors.Is(err, io.EOF) {
		err = from.lower.Err()
	}
	return &readRows{sets[0], sets[1:], cmp.Or(err, from.Close())}
}

// Next implements [driver.Rows].
func (r *readRows) Next(to []driver.Value) error {
	if len(r.values) > 0 {
		copy(to, r.values[0])
		r.values = r.values[1:]
		return nil
	}
	if r.isComplete {
		return io.EOF
	}
	return cmp.Or(r.Close(), io.EOF)
}

// HasNextResultSet implements [driver.RowsNextResultSet].
func (r *readRows) HasNextResultSet() bool { return len(r.later) > 0 || r.err != nil }

// NextResultSet implements [driver.RowsNextResultSet].
func (r *readRows) NextResultSet() error {
	if len(r.later) == 0 {
		return cmp.Or(r.Close(), io.EOF)
	}
	r.resultSet, r.later = r.later[0], r.later[1:]
	return nil
}

// Close implements [driver.Rows].
func (r *readRows) Close() (err error) {
	err, r.err = r.err, nil
	return err
}

// columns describes a result set. ORMs ask for the types.
type columns []*sql.ColumnType

func (c columns) Columns() []string {
	names := make([]string, len(c))
	for i, column := range c {
		names[i] = column.Name()
	}
	return names
}

func (c columns) ColumnTypeDatabaseTypeName(i int) string { return c[i].DatabaseTypeName() }
func (c columns) ColumnTypeScanType(i int) reflect.Type   { return c[i].ScanType() }
func (c columns) ColumnTypeNullable(i int) (is, ok bool)  { return c[i].Nullable() }
func (c columns) ColumnTypeLength(i int) (int64, bool)    { return c[i].Length() }
func (c columns) ColumnTypePrecisionScale(i int) (precision, scale int64, ok bool) {
	return c[i].DecimalSize()
}
