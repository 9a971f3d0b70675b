package outbox

import (
	"context"
	"math"
	"time"
)

// postgreSQLUnleased is the [dialect] for a PostgreSQL role that may lock rows but not write the
// lease. Such roles are supported for backward compatibility. Without a lease, every instance may
// publish every message.
type postgreSQLUnleased struct {
	postgreSQL
}

// pgLockFirstRowQuery runs instead of taking the lease. Locking a row writes to the WAL, which
// makes COMMIT wait for the standbys.
const pgLockFirstRowQuery = `select from {table} where "offset" >= cast($1 as bigint) order by "offset" limit 1 for update`

func (p postgreSQLUnleased) checkPrivileges(ctx context.Context, tx querier) error {
	if _, err := tx.ExecContext(ctx, "explain "+p.expand(pgLockFirstRowQuery), 0); err != nil {
		return err
	}
	return execute(ctx, tx, p.expand("explain delete from {table}"))
}

// delete is like [postgreSQL.delete], but never releases a moved lease, since the role isn't
// allowed to run that UPDATE.
func (p postgreSQLUnleased) delete(ctx context.Context, q querier, published []rowID) error {
	_, err := p.deleteRows(ctx, q, published)
	return err
}

func (p postgreSQLUnleased) takeBatch(ctx context.Context, q querier) ([]storedMessage, error) {
	hasMessages, err := p.lockFirstRow(ctx, q)
	if err != nil || !hasMessages {
		return nil, err
	}

	offsets, err := nextBatchOffsets(ctx, p, q, math.MaxInt64)
	if err != nil {
		return nil, err
	}
	return p.load(ctx, q, offsets)
}

func (postgreSQLUnleased) setLeaseExpiry(context.Context, querier, int64, time.Duration) error {
	return nil
}

// acquireOrRenewLease succeeds for any owner, as long as the table isn't empty.
func (p postgreSQLUnleased) acquireOrRenewLease(ctx context.Context, q querier, _ int64) (offsetRange, error) {
	hasMessages, err := p.lockFirstRow(ctx, q)
	if err != nil || !hasMessages {
		return offsetRange{}, err
	}
	return offsetsUpToLast(ctx, p, q)
}

func (postgreSQLUnleased) releaseLease(context.Context, querier, int64) error {
	return nil
}

// lockFirstRow locks the table's first message, and reports whether there is one.
func (p postgreSQLUnleased) lockFirstRow(ctx context.Context, q querier) (bool, error) {
	waiting, err := p.searchRange(ctx, q)
	if err != nil || waiting.isEmpty() {
		return false, err
	}

	return execAffected(ctx, q, p.expand(pgLockFirstRowQuery), waiting.first)
}
