package queries

import (
	"context"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// Forget implements [idempotency.Operator].
func (q *Queries) Forget(ctx context.Context, key idempotency.Key) (existed bool, err error) {
	keepsFailures, err := q.failures.Exists(ctx)
	if err != nil {
		return false, tables.Describe("forget an event", err)
	}
	err = q.tables.Write(ctx, func(conn tables.Conn) error {
		if keepsFailures {
			if err := q.failures.ForgetIn(ctx, conn, key); err != nil {
				return err
			}
		}
		if _, err := conn.ExecContext(ctx, q.forgetProduced, key.SubscriberID, key.EventID); err != nil {
			return err
		}
		deleted, err := tables.Affected(conn.ExecContext(ctx, q.forgetClaim, key.SubscriberID, key.EventID))
		existed = deleted > 0
		return err
	})
	return existed && err == nil, tables.Describe("forget an event", err)
}

// Purge implements [idempotency.Operator].
func (q *Queries) Purge(ctx context.Context, subscriberID string, olderThan time.Duration) (deleted int64, err error) {
	// Failures go first, because only a claim shows that their event was processed after all.
	if err := q.failures.Purge(ctx, subscriberID, olderThan); err != nil {
		return 0, err
	}
	deleted, err = q.purgeClaims(ctx, subscriberID, olderThan)
	if _, skipsLocked := q.tables.Dialect.(tables.MySQL); err == nil && skipsLocked {
		// Instances that purge at once can all skip the same claim, so a second pass collects it.
		var skipped int64
		skipped, err = q.purgeClaims(ctx, subscriberID, olderThan)
		deleted += skipped
	}
	if err != nil {
		return deleted, err
	}
	return deleted, q.purgeChanges(ctx, subscriberID, olderThan)
}

// purgeChanges also deletes old changes of calls and outboxes. Those belong to no subscriber, so they last as long as the oldest claim.
func (q *Queries) purgeChanges(ctx context.Context, subscriberID string, olderThan time.Duration) error {
	if err := q.audit.Purge(ctx, subscriberID, olderThan); err != nil {
		return err
	}
	if hasOld, err := q.audit.HasOld(ctx, "", olderThan); !hasOld {
		return err
	}
	subscribers, err := q.Stats(ctx)
	if err != nil {
		return err
	}
	for _, s := range subscribers {
		olderThan = max(olderThan, time.Since(s.Oldest))
	}
	return q.audit.Purge(ctx, "", olderThan)
}

func (q *Queries) purgeClaims(ctx context.Context, subscriberID string, olderThan time.Duration) (deleted int64, err error) {
	// This date precedes all claims, whether it is compared as a time or as a text.
	deleted, err = q.inBatches(ctx, subscriberID, "0001-01-01", olderThan, func(conn tables.Conn, from, to string) (int64, error) {
		return tables.Affected(conn.ExecContext(ctx, q.purge, subscriberID, from, to))
	})
	return deleted, tables.Describe("purge claims", err)
}

// batchFunc works on the claims after from and up to to, and returns a number of claims.
type batchFunc func(conn tables.Conn, from, to string) (int64, error)

// inBatches passes the claims after a time to do, in small transactions. It adds up the results of those that have committed.
func (q *Queries) inBatches(ctx context.Context, subscriberID, from string, olderThan time.Duration, do batchFunc) (total int64, err error) {
	for {
		// to stays nil if no old claim is left.
		var to *string
		var n int64
		err := q.tables.Write(ctx, func(conn tables.Conn) error {
			err := conn.Scan(ctx, q.oldest, []any{subscriberID, olderThan.Seconds(), from}, &to)
			if err == nil && to != nil {
				// PostgreSQL returns the time as JSON.
				*to = strings.Trim(*to, `"`)
				n, err = do(conn, from, *to)
			}
			return err
		})
		if err != nil || to == nil {
			return total, err
		}
		total += n
		from = *to
	}
}
