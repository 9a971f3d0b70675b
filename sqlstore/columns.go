package sqlstore

import (
	"database/sql"
	"reflect"
)

// columns describes a result set. It provides the Columns method of [driver.Rows], and the optional
// methods for column types, which ORMs rely on.
type columns []*sql.ColumnType

func (c columns) Columns() []string {
	names := make([]string, len(c))
	for i, column := range c {
		names[i] = column.Name()
	}
	return names
}

func (c columns) ColumnTypeDatabaseTypeName(i int) string {
	return c[i].DatabaseTypeName()
}

func (c columns) ColumnTypeScanType(i int) reflect.Type {
	return c[i].ScanType()
}

func (c columns) ColumnTypeNullable(i int) (nullable, ok bool) {
	return c[i].Nullable()
}

func (c columns) ColumnTypeLength(i int) (length int64, ok bool) {
	return c[i].Length()
}

func (c columns) ColumnTypePrecisionScale(i int) (precision, scale int64, ok bool) {
	return c[i].DecimalSize()
}
