package idempotencytest

import (
	"database/sql"
	"strings"
)

// rowSource is a pool or a transaction.
type rowSource interface {
	Query(query string, args ...any) (*sql.Rows, error)
}

// queryColumn returns the encoded values in the first column of a query's result.
func queryColumn(db rowSource, query string) ([]string, error) {
	var values []string
	err := forEachRow(db, query, func(_ []string, row []any) {
		values = append(values, encodeValue(row[0]))
	})
	return values, err
}

// queryTable returns the result of a query. If it has no rows, the table has no columns either.
func queryTable(db rowSource, query string) (table, error) {
	var names []string
	var rows strings.Builder
	err := forEachRow(db, query, func(columns []string, row []any) {
		names = columns
		rows.WriteString(encodeRow(row))
	})
	return table{columns: names, rows: rows.String()}, err
}

// forEachRow runs a query whose column types aren't known in advance, and calls fn for each row.
func forEachRow(db rowSource, query string, fn func(columns []string, row []any)) error {
	rows, err := db.Query(query)
	if err != nil {
		return err
	}
	defer func() { _ = rows.Close() }()

	columns, err := rows.Columns()
	if err != nil {
		return err
	}

	for rows.Next() {
		row := make([]any, len(columns))
		dest := make([]any, len(columns))
		for i := range row {
			dest[i] = &row[i]
		}

		if err := rows.Scan(dest...); err != nil {
			return err
		}
		fn(columns, row)
	}
	return rows.Err()
}
