package outbox

import (
	"context"
	"database/sql"
	"fmt"
	"strings"
)

// querier is a [*sql.Conn] or a [*sql.Tx].
type querier interface {
	ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error)
	QueryContext(ctx context.Context, query string, args ...any) (*sql.Rows, error)
	QueryRowContext(ctx context.Context, query string, args ...any) *sql.Row
}

// commas returns a list such as "1,2,3".
func commas(offsets []int64) string {
	return strings.ReplaceAll(strings.Trim(fmt.Sprint(offsets), "[]"), " ", ",")
}

func split(ids []rowID) (offsets, stamps []int64) {
	for _, id := range ids {
		offsets, stamps = append(offsets, id.offset), append(stamps, id.stamp)
	}
	return offsets, stamps
}

func execute(ctx context.Context, on querier, statements ...string) error {
	for _, statement := range statements {
		if _, err := on.ExecContext(ctx, statement); err != nil {
			return err
		}
	}
	return nil
}

// hasChanged reports whether a statement has affected a row.
func hasChanged(result sql.Result, err error) (bool, error) {
	if err != nil {
		return false, err
	}
	rows, err := result.RowsAffected()
	return rows > 0, err
}

func readStored(rows *sql.Rows, err error) ([]stored, error) {
	return readAll(rows, err, func(s *stored) error { return rows.Scan(&s.offset, &s.stamp, &s.envelope) })
}

func readEntries(rows *sql.Rows, err error) ([]entry, error) {
	return readAll(rows, err, func(e *entry) error { return rows.Scan(&e.offset, &e.size) })
}

func readAll[T any](rows *sql.Rows, err error, scan func(*T) error) (all []T, _ error) {
	if err != nil {
		return nil, err
	}
	defer func() { _ = rows.Close() }()
	for row := new(T); rows.Next(); all = append(all, *row) {
		if err := scan(row); err != nil {
			return nil, err
		}
	}
	return all, rows.Err()
}
