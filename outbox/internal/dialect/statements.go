package dialect

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"strconv"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// ErrTooLarge means that an INSERT wasn't sent, because it's too long for a MySQL server. Users see
// it only for a single message, whose payload nearly doubles in size by being base64-encoded in the
// envelope and again in the statement.
var ErrTooLarge = errors.New(
	"the message is larger than half of the server's max_allowed_packet, so it can't be stored; " +
		"raise max_allowed_packet and restart your service")

// Querier is a [*sql.DB], [*sql.Conn] or [*sql.Tx].
type Querier interface {
	ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error)
	QueryContext(ctx context.Context, query string, args ...any) (*sql.Rows, error)
	QueryRowContext(ctx context.Context, query string, args ...any) *sql.Row
}

// execute runs statements in order and stops at the first error.
func execute(ctx context.Context, q Querier, statements ...string) error {
	for _, statement := range statements {
		if _, err := q.ExecContext(ctx, statement); err != nil {
			return err
		}
	}
	return nil
}

// execAffected runs a statement and reports whether it affected any rows.
func execAffected(ctx context.Context, q Querier, statement string, args ...any) (bool, error) {
	rows, err := tables.Affected(q.ExecContext(ctx, statement, args...))
	return rows > 0, err
}

// queryMessages runs a query that selects each message's offset, stamp and envelope.
func queryMessages(ctx context.Context, q Querier, query string, args ...any) ([]Message, error) {
	scan := func(rows *sql.Rows, stored *Message) error {
		return rows.Scan(&stored.Offset, &stored.Stamp, stored)
	}
	return tables.QueryAll(ctx, q, scan, query, args...)
}

// queryEntries runs a query that selects each message's offset, stamp and size.
func queryEntries(ctx context.Context, q Querier, query string, args ...any) ([]Entry, error) {
	scan := func(rows *sql.Rows, e *Entry) error {
		return rows.Scan(&e.Offset, &e.Stamp, &e.Size)
	}
	return tables.QueryAll(ctx, q, scan, query, args...)
}

// joinRowIDs returns the offsets of ids as a list such as "1,2", and each offset with its stamp as a
// list such as "(1,70),(2,70)". Messages that are stored together can share a stamp, so a separate
// list of stamps could also match a new message that reuses an offset.
func joinRowIDs(ids []RowID) (offsetList, pairList string) {
	offsets := make([]int64, len(ids))
	pairs := make([]string, len(ids))
	for i, id := range ids {
		offsets[i] = id.Offset
		pairs[i] = fmt.Sprintf("(%d,%d)", id.Offset, id.Stamp)
	}
	return joinInts(offsets), strings.Join(pairs, ",")
}

// joinInts formats numbers as a comma-separated list, such as "1,2,3".
func joinInts(numbers []int64) string {
	var list []byte
	for i, number := range numbers {
		if i > 0 {
			list = append(list, ',')
		}
		list = strconv.AppendInt(list, number, 10)
	}
	return string(list)
}
