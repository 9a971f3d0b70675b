package parkedevents

import (
	"context"
	"database/sql"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// queryAll returns all rows of a query.
func queryAll[T any](ctx context.Context, conn tables.Conn, scan func(rows *sql.Rows, to *T) error, text string, args ...any) (list []T, err error) {
	rows, err := conn.QueryContext(ctx, text, args...)
	if err != nil {
		return nil, err
	}
	defer func() { _ = rows.Close() }()
	for rows.Next() {
		var element T
		if err := scan(rows, &element); err != nil {
			return nil, err
		}
		list = append(list, element)
	}
	return list, rows.Err()
}

// readAll is [queryAll] on a connection of its own.
func readAll[T any](ctx context.Context, p *Table, scan func(rows *sql.Rows, to *T) error, text string, args ...any) (list []T, err error) {
	err = p.readOnly(ctx, func(conn tables.Conn) error {
		list, err = queryAll(ctx, conn, scan, text, args...)
		return err
	})
	return list, err
}

func scanValue[T any](rows *sql.Rows, to *T) error { return rows.Scan(to) }

// listOf returns a list of placeholders in parentheses, and its arguments.
func listOf[T any](list []T, value func(T) any) (text string, args []any) {
	for _, element := range list {
		args = append(args, value(element))
	}
	return "(?" + strings.Repeat(", ?", len(list)-1) + ")", args
}

// encodedText is [tables.Bytes] for a string.
type encodedText struct{ to *string }

// Scan implements [sql.Scanner].
func (e encodedText) Scan(value any) error {
	var data []byte
	err := tables.Bytes{To: &data}.Scan(value)
	*e.to = string(data)
	return err
}

// microseconds scans a time that counts from 1970. Null and 0 leave it as it is.
type microseconds struct{ to *time.Time }

// Scan implements [sql.Scanner].
func (m microseconds) Scan(value any) error {
	var n sql.NullInt64
	err := n.Scan(value)
	if n.Int64 != 0 {
		*m.to = time.UnixMicro(n.Int64).UTC()
	}
	return err
}

// blob returns an argument that is null if it is empty. Drivers differ in what they make of an empty slice.
func blob[T ~string | ~[]byte](data T) any {
	if len(data) == 0 {
		return nil
	}
	return []byte(data)
}
