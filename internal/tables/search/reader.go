package search

import (
	"context"
	"database/sql"
	"fmt"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// reader has the server end each query in time. At the end of a context, some drivers only close the connection, and the query runs on.
type reader struct {
	// stop is when the last query must end. It is zero if the context has no deadline.
	stop time.Time
}

// newReader leaves the last tenth of the time for the server to stop and the caller to answer. The new context ends halfway through
// that tenth, in case the server is silent.
func newReader(ctx context.Context) (context.Context, reader, context.CancelFunc) {
	deadline, ok := ctx.Deadline()
	reserve := time.Until(deadline) / 10
	if !ok || reserve <= 0 {
		return ctx, reader{}, func() {}
	}
	ctx, cancel := context.WithDeadline(ctx, deadline.Add(-reserve/2))
	return ctx, reader{deadline.Add(-reserve)}, cancel
}

func (r reader) isLate() bool { return !r.stop.IsZero() && !time.Now().Before(r.stop) }

// read calls scan for each row. It takes a connection only for this query, so that handlers get their turn in a small pool.
func (r reader) read(ctx context.Context, t *tables.Tables, query string, args []any, scan func(rows *sql.Rows) error) error {
	if r.isLate() {
		return context.DeadlineExceeded
	}
	err := t.Lend(ctx, nil, func(conn *sql.Conn) error {
		run := func() error { return t.On(conn).Read(ctx, query, args, tables.EachRow(scan)) }
		switch t.Dialect.(type) {
		case tables.PostgreSQL:
			return r.inTransaction(ctx, conn, run)
		case tables.SQLite:
			return tables.UntilFree(ctx, run)
		}
		args = append(args, r.milliseconds())
		return run()
	})
	if err != nil && r.isLate() {
		return fmt.Errorf("%w; look for a lock on the table: %w", context.DeadlineExceeded, err)
	}
	return err
}

// inTransaction keeps the settings out of PostgreSQL's session. After an error, [tables.Tables.Lend] closes the connection.
func (r reader) inTransaction(ctx context.Context, conn *sql.Conn, run func() error) error {
	// With old statistics, the planner would rather read and sort the whole group in each step.
	const begin = "begin read only, isolation level read committed; set local enable_sort = off; set local jit = off; set local statement_timeout = %d"
	if _, err := conn.ExecContext(ctx, fmt.Sprintf(begin, r.milliseconds())); err != nil {
		return err
	}
	if err := run(); err != nil {
		return err
	}
	_, err := conn.ExecContext(ctx, "commit")
	return err
}

// milliseconds returns the server's time limit, or 0 for none. It adds a little, so that the reader is surely late when the server stops.
func (r reader) milliseconds() int64 {
	if r.stop.IsZero() {
		return 0
	}
	return max(0, time.Until(r.stop).Milliseconds()) + 10
}
