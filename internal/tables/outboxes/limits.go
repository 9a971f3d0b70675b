package outboxes

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// responseTimeout limits the work that doesn't depend on a message's size. Reading or writing a large
// message has no limit, since a few hundred MiB can take minutes. It waits for locks only briefly.
const responseTimeout = 10 * time.Second

var errNoResponse = fmt.Errorf("the database took longer than %v to respond; check for a locked table or heavy load",
	responseTimeout)

// withLimit cancels do after [responseTimeout], unless do has stopped the timer.
func withLimit(ctx context.Context, do func(ctx context.Context, limit *time.Timer) error) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)

	limit := time.AfterFunc(responseTimeout, func() { cancel(errNoResponse) })
	defer limit.Stop()

	err := do(ctx, limit)
	if err != nil && errors.Is(context.Cause(ctx), errNoResponse) {
		return errNoResponse
	}
	return err
}

// write runs change in a transaction. If one of msgs is large, only the wait for locks is limited.
func (t *Tables) write(
	ctx context.Context, table messageTable, msgs []Message, change func(context.Context, tables.Conn) error,
) error {
	return withLimit(ctx, func(ctx context.Context, limit *time.Timer) error {
		return t.tables.Write(ctx, func(conn tables.Conn) error {
			if hasLarge(msgs) {
				// SQLite has its lock by now, and PostgreSQL gives up on locks by itself.
				if err := t.lockRowsOnMySQL(ctx, conn, table, msgs); err != nil {
					return err
				}
				limit.Stop()
			}
			return change(ctx, conn)
		})
	})
}

func (t *Tables) lockRowsOnMySQL(ctx context.Context, conn tables.Conn, table messageTable, msgs []Message) error {
	if t.lockRows == "" {
		return nil
	}
	if err := t.lock(ctx, conn, table); err != nil {
		return err
	}

	statement, args := t.bindMessages(t.lockRows, msgs)
	_, err := conn.ExecContext(ctx, table.render(statement), args...)
	if isDenied(err) {
		// The change will fail too, and name the privilege that it needs.
		return nil
	}
	return err
}

func hasLarge(msgs []Message) bool {
	return slices.ContainsFunc(msgs, func(msg Message) bool { return msg.storedBytes > largeBytes })
}
