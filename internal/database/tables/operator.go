package tables

import (
	"context"
	"database/sql"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/conns"
)

var _ idempotency.Operator = (*Tables)(nil)

// DeleteProduced implements [idempotency.Store], with one statement.
func (t *Tables) DeleteProduced(ctx context.Context, keys []idempotency.Key) error {
	if len(keys) == 0 {
		return nil
	}
	list := make(keyList, len(keys))
	for i, key := range keys {
		list[i] = [2]string{key.SubscriberID, key.EventID}
	}
	// Servers lock the rows in the order of the list. Two instances with different orders would deadlock.
	slices.SortFunc(list, func(a, b [2]string) int { return slices.Compare(a[:], b[:]) })
	if t.Sharded != nil && t.Sharded.keyspace != "" {
		return describe("delete produced messages", t.Sharded.deleteEverywhere(ctx, list))
	}
	err := t.write(ctx, func(conn Conn) error {
		_, err := conn.ExecContext(ctx, t.deleteProduced, list)
		return err
	})
	return describe("delete produced messages", err)
}

// Lookup implements [idempotency.Operator].
func (t *Tables) Lookup(ctx context.Context, key idempotency.Key) (record *idempotency.Record, err error) {
	err = t.read(ctx, t.Record, []any{key.SubscriberID, key.EventID}, func(rows *sql.Rows) (err error) {
		record, _, err = ReadRecord(rows, key)
		return err
	})
	return record, describe("look up an event", err)
}

// Forget implements [idempotency.Operator].
func (t *Tables) Forget(ctx context.Context, key idempotency.Key) (existed bool, err error) {
	keepsFailures, err := t.keepsFailures(ctx)
	if err != nil {
		return false, describe("forget an event", err)
	}
	statements := []string{t.forgetProduced}
	if keepsFailures {
		statements = []string{t.forgetFailure, t.forgetProduced}
	}
	err = t.write(ctx, func(conn Conn) error {
		for _, statement := range statements {
			if _, err := conn.ExecContext(ctx, statement, key.SubscriberID, key.EventID); err != nil {
				return err
			}
		}
		deleted, err := affected(conn.ExecContext(ctx, t.forgetClaim, key.SubscriberID, key.EventID))
		existed = deleted > 0
		return err
	})
	return existed && err == nil, describe("forget an event", err)
}

// Unpublished implements [idempotency.Operator].
func (t *Tables) Unpublished(ctx context.Context, subscriberID string, olderThan time.Duration, limit int) (events []idempotency.UnpublishedEvent, err error) {
	err = t.read(ctx, t.unpublished, []any{subscriberID, olderThan.Seconds(), limit}, func(rows *sql.Rows) error {
		for rows.Next() {
			var e idempotency.UnpublishedEvent
			if err := rows.Scan(&e.SubscriberID, &e.EventID, &e.Topic, Timestamp{&e.ClaimedAt}, &e.Messages); err != nil {
				return err
			}
			events = append(events, e)
		}
		return rows.Err()
	})
	return events, describe("list unpublished events", err)
}

// Stats implements [idempotency.Operator].
func (t *Tables) Stats(ctx context.Context) (stats []idempotency.SubscriberStats, err error) {
	err = t.read(ctx, t.stats, nil, func(rows *sql.Rows) error {
		for rows.Next() {
			var s idempotency.SubscriberStats
			err := rows.Scan(&s.SubscriberID, &s.Claims, Timestamp{&s.Oldest}, Timestamp{&s.Newest}, &s.Unpublished, Timestamp{&s.OldestUnpublished})
			if err != nil {
				return err
			}
			stats = append(stats, s)
		}
		return rows.Err()
	})
	for i := range stats {
		if err == nil {
			err = t.estimate(ctx, &stats[i])
		}
	}
	return stats, describe("count claims", err)
}

// Purge implements [idempotency.Operator].
func (t *Tables) Purge(ctx context.Context, subscriberID string, olderThan time.Duration) (deleted int64, err error) {
	// Failures go first, because only a claim shows that their event was processed after all.
	keepsFailures, err := t.keepsFailures(ctx)
	if err == nil && keepsFailures {
		err = t.write(ctx, func(conn Conn) error {
			_, err := conn.ExecContext(ctx, t.purgeFailures, subscriberID, olderThan.Seconds())
			return err
		})
	}
	if err != nil {
		return 0, describe("purge errors", err)
	}
	deleted, err = t.purgeClaims(ctx, subscriberID, olderThan)
	if _, skipsLocked := t.Dialect.(MySQL); err != nil || !skipsLocked {
		return deleted, err
	}
	// Instances that purge at once can all skip the same claim, so a second pass collects it.
	skipped, err := t.purgeClaims(ctx, subscriberID, olderThan)
	return deleted + skipped, err
}

func (t *Tables) purgeClaims(ctx context.Context, subscriberID string, olderThan time.Duration) (deleted int64, err error) {
	// This date precedes all claims, whether it is compared as a time or as a text.
	from := "0001-01-01"
	for {
		// to stays nil if no old claim is left.
		var to *string
		var n int64
		err := t.write(ctx, func(conn Conn) error {
			err := conn.Scan(ctx, t.oldest, []any{subscriberID, olderThan.Seconds(), from}, &to)
			if err == nil && to != nil {
				// PostgreSQL returns the time as JSON.
				*to = strings.Trim(*to, `"`)
				n, err = affected(conn.ExecContext(ctx, t.purge, subscriberID, from, *to))
			}
			return err
		})
		if err != nil {
			return deleted, describe("purge claims", err)
		}
		if to == nil {
			return deleted, nil
		}
		deleted += n
		from = *to
	}
}

func affected(result sql.Result, err error) (int64, error) {
	if err != nil {
		return 0, err
	}
	return result.RowsAffected()
}

func (t *Tables) read(ctx context.Context, query string, args []any, scan func(rows *sql.Rows) error) error {
	return t.lend(ctx, nil, func(conn *sql.Conn) error {
		// PostgreSQL overrates the cost of this query, and would compile it each time.
		if t.Dialect == (PostgreSQL{}) && query == t.stats {
			tx, err := conn.BeginTx(ctx, nil)
			if err != nil {
				return err
			}
			defer func() { _ = tx.Rollback() }()
			if _, err := tx.ExecContext(ctx, "set local jit = off"); err != nil {
				return err
			}
		}
		return t.On(conn).unlimited(ctx, func() error {
			rows, err := t.On(conn).QueryContext(ctx, query, args...) //nolint:rowserrcheck // scan does
			if err != nil {
				return err
			}
			defer func() { _ = rows.Close() }()
			return scan(rows)
		})
	})
}

func (t *Tables) write(ctx context.Context, do func(conn Conn) error) error {
	return t.lend(ctx, t.writers, func(conn *sql.Conn) error {
		return InTx(ctx, t.Dialect, conn, func() error { return do(t.On(conn)) })
	})
}

// lend runs do on a connection of the pool. After an error, the pool closes it, because a handler may have changed the session,
// for example by SET ROLE.
func (t *Tables) lend(ctx context.Context, l conns.Limit, do func(conn *sql.Conn) error) error {
	return t.access(func(db *sql.DB) error {
		conn, err := conns.Acquire(ctx, l, db.Conn)
		if err != nil {
			return err
		}
		defer l.Release()
		defer func() { _ = conn.Close() }()
		if err = t.onTarget(ctx, conn, do); err != nil {
			t.Discard(conn)
		}
		return err
	})
}

func describe(what string, err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("idempotency: %s: %w", what, err)
}
