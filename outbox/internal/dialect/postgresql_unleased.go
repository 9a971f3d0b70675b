package dialect

import (
	"context"
	"math"
	"time"
)

// postgreSQLUnleased is the [Dialect] for a PostgreSQL role that may lock rows but not write the
// lease. Such roles are supported for backward compatibility. Without a lease, every instance may
// publish every message.
type postgreSQLUnleased struct {
	postgreSQL
}

// pgLockFirstRowQuery runs instead of taking the lease. Locking a row writes to the WAL, which
// makes COMMIT wait for the standbys.
const pgLockFirstRowQuery = `select from {table} where "offset" >= cast($1 as bigint) order by "offset" limit 1 for update`

func (p postgreSQLUnleased) checkPrivileges(ctx context.Context, tx Querier) error {
	if _, err := tx.ExecContext(ctx, "explain "+p.expand(pgLockFirstRowQuery), 0); err != nil {
		return err
	}
	return execute(ctx, tx, p.expand("explain delete from {table}"))
}

// Delete is like [postgreSQL.Delete], but never releases a moved lease, since the role isn't
// allowed to run that UPDATE.
func (p postgreSQLUnleased) Delete(ctx context.Context, q Querier, published []RowID) error {
	_, err := p.deleteRows(ctx, q, published)
	return err
}

func (p postgreSQLUnleased) TakeBatch(ctx context.Context, q Querier) ([]Message, error) {
	hasMessages, err := p.lockFirstRow(ctx, q)
	if err != nil || !hasMessages {
		return nil, err
	}

	offsets, err := nextBatchOffsets(ctx, p, q, math.MaxInt64)
	if err != nil {
		return nil, err
	}
	return p.Load(ctx, q, offsets)
}

func (postgreSQLUnleased) SetLeaseExpiry(context.Context, Querier, int64, time.Duration) error {
	return nil
}

// AcquireOrRenewLease succeeds for any owner, as long as the table isn't empty.
func (p postgreSQLUnleased) AcquireOrRenewLease(ctx context.Context, q Querier, _ int64) (OffsetRange, error) {
	hasMessages, err := p.lockFirstRow(ctx, q)
	if err != nil || !hasMessages {
		return OffsetRange{}, err
	}
	return offsetsUpToLast(ctx, p, q)
}

func (postgreSQLUnleased) ReleaseLease(context.Context, Querier, int64) error {
	return nil
}

// lockFirstRow locks the table's first message, and reports whether there is one.
func (p postgreSQLUnleased) lockFirstRow(ctx context.Context, q Querier) (bool, error) {
	waiting, err := p.searchRange(ctx, q)
	if err != nil || waiting.IsEmpty() {
		return false, err
	}

	return execAffected(ctx, q, p.expand(pgLockFirstRowQuery), waiting.First)
}
