package search

import (
	"context"
	"database/sql"
	"fmt"
	"slices"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// timeoutMarginMillis is added to the server's timeout, so that the reader's own deadline has
// definitely passed by the time the server aborts a query.
const timeoutMarginMillis = 10

// noServerTimeout turns off the statement timeout on both PostgreSQL and MySQL.
const noServerTimeout = 0

// beginOnPostgreSQL begins a transaction with a statement timeout in milliseconds. It disables
// sorting because, with stale statistics, the planner would read and sort the whole group for every
// batch.
const beginOnPostgreSQL = `begin read only, isolation level read committed; set local enable_sort = off; set local jit = off; set local statement_timeout = %d`

// reader runs a search's queries with a server-side timeout. A context deadline isn't enough,
// because some drivers just close the connection and leave the query running.
type reader struct {
	// deadline is when the last query has to finish, provided that hasDeadline is true.
	deadline    time.Time
	hasDeadline bool
}

// newReader returns a reader, along with the context to use for its queries.
//
// It reserves the last tenth of the remaining time for the server to abort the query and for the
// caller to respond. The returned context expires halfway through that reserve, in case the server
// is unresponsive.
func newReader(ctx context.Context) (context.Context, reader, context.CancelFunc) {
	deadline, hasDeadline := ctx.Deadline()
	reserve := time.Until(deadline) / 10
	if !hasDeadline || reserve <= 0 {
		return ctx, reader{}, func() {}
	}

	ctx, cancel := context.WithDeadline(ctx, deadline.Add(-reserve/2))
	return ctx, reader{deadline: deadline.Add(-reserve), hasDeadline: true}, cancel
}

// read runs a query and calls scan for each row. It holds a connection for this query only, so that
// a long search doesn't starve handlers that share a small pool.
func (r reader) read(
	ctx context.Context, t *tables.Tables, query string, args []any, scan func(rows *sql.Rows) error,
) error {
	if r.isOutOfTime() {
		return context.DeadlineExceeded
	}

	err := t.WithConn(ctx, nil, func(conn *sql.Conn) error {
		runQuery := func() error {
			return t.On(conn).Read(ctx, query, args, tables.EachRow(scan))
		}

		switch t.Dialect.(type) {
		case tables.PostgreSQL:
			return r.withStatementTimeout(ctx, conn, runQuery)
		case tables.SQLite:
			return tables.RetryWhileBusy(ctx, runQuery)
		default:
			// MySQL's queries take the timeout as their last argument.
			argsWithTimeout := slices.Concat(args, []any{r.timeoutMillis()})
			return t.On(conn).Read(ctx, query, argsWithTimeout, tables.EachRow(scan))
		}
	})
	if err != nil && r.isOutOfTime() {
		return fmt.Errorf("%w; check whether the table being searched is locked: %w", context.DeadlineExceeded, err)
	}
	return err
}

func (r reader) isOutOfTime() bool {
	return r.hasDeadline && !time.Now().Before(r.deadline)
}

// withStatementTimeout calls runQuery in a PostgreSQL transaction, so that the timeout and planner
// settings don't leak into the session. It never has to roll back, because [tables.Tables.WithConn]
// closes the connection after an error.
func (r reader) withStatementTimeout(ctx context.Context, conn *sql.Conn, runQuery func() error) error {
	if _, err := conn.ExecContext(ctx, fmt.Sprintf(beginOnPostgreSQL, r.timeoutMillis())); err != nil {
		return err
	}
	if err := runQuery(); err != nil {
		return err
	}
	_, err := conn.ExecContext(ctx, "commit")
	return err
}

// timeoutMillis returns the server-side timeout for a query that starts now.
func (r reader) timeoutMillis() int64 {
	if !r.hasDeadline {
		return noServerTimeout
	}
	return max(0, time.Until(r.deadline).Milliseconds()) + timeoutMarginMillis
}
