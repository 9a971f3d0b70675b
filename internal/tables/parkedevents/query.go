package parkedevents

import (
	"context"
	"database/sql"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// queryPool is like [tables.QueryAll], but takes its own connection from the pool.
func queryPool[T any](ctx context.Context, t *Table, scan tables.ScanFunc[T], query string, args ...any) ([]T, error) {
	var results []T
	err := t.readOnly(ctx, func(conn tables.Conn) (err error) {
		results, err = tables.QueryAll(ctx, conn, scan, query, args...)
		return err
	})
	return results, err
}

// queryForOperator expands a query and returns all its rows; see [Table.readForOperator].
func queryForOperator[T any](
	ctx context.Context, t *Table, scan tables.ScanFunc[T], query string, args ...any,
) ([]T, error) {
	var results []T
	err := t.readForOperator(ctx, func(conn tables.Conn) (err error) {
		results, err = tables.QueryAll(ctx, conn, scan, t.expand(query), args...)
		return err
	})
	return results, err
}

// readForOperator is like [Table.readOnly], but first checks that the tables exist, since operators
// also inspect stores that don't use parking.
func (t *Table) readForOperator(ctx context.Context, do func(conn tables.Conn) error) error {
	const action = "read parked events"

	if err := t.requireTables(ctx); err != nil {
		return tables.WrapError(action, err)
	}
	return tables.WrapError(action, t.readOnly(ctx, do))
}

// inList returns the parenthesized parameters and the arguments for an IN condition. There must
// be at least one value.
func inList[T any](values []T) (list string, args []any) {
	return inListFunc(values, func(value T) any { return value })
}

// inListFunc is like [inList], but calls toArg to get the argument for each element.
func inListFunc[T any](elements []T, toArg func(T) any) (list string, args []any) {
	for _, element := range elements {
		args = append(args, toArg(element))
	}
	return "(?" + strings.Repeat(", ?", len(elements)-1) + ")", args
}

// blob returns the argument for a binary column. Empty data becomes NULL, because drivers disagree
// on how to store an empty slice.
func blob[T ~string | ~[]byte](data T) any {
	if len(data) == 0 {
		return nil
	}
	return []byte(data)
}

func truncate[T ~string | ~[]byte](data T, maxBytes int) T {
	return data[:min(len(data), maxBytes)]
}

// unixMicros scans a time that's stored as microseconds since the Unix epoch. NULL and 0 leave the
// destination unchanged.
type unixMicros struct {
	to *time.Time
}

// Scan implements [sql.Scanner].
func (u unixMicros) Scan(value any) error {
	var micros sql.NullInt64
	if err := micros.Scan(value); err != nil {
		return err
	}

	if micros.Int64 != 0 {
		*u.to = time.UnixMicro(micros.Int64).UTC()
	}
	return nil
}
