package dialect

import (
	"context"
	"math"
	"time"
)

// On MySQL, the lease is the only row in {table}_lease. Its message_id column identifies the
// holder, by either a batch's first offset or an owner ID. Releasing the lease just makes it
// expire.
//
// See [mySQL] for why values are formatted into the statements rather than bound.

// TakeBatch returns no messages if the lease is held. It needs a transaction, which keeps the
// lease's row locked between the check and the update.
func (m mySQL) TakeBatch(ctx context.Context, q Querier) ([]Message, error) {
	const (
		lockQuery = "select held_until <= utc_timestamp(6) from {table}_lease for update"
		takeQuery = `update {table}_lease set message_id = %d, held_until = utc_timestamp(6) + interval %d second where id = 1`
	)

	var isFree bool
	if err := q.QueryRowContext(ctx, m.expand(lockQuery)).Scan(&isFree); err != nil {
		return nil, err
	}
	if !isFree {
		return nil, nil
	}

	offsets, err := nextBatchOffsets(ctx, m, q, math.MaxInt64)
	if err != nil || len(offsets) == 0 {
		return nil, err
	}

	if err := execute(ctx, q, m.expand(takeQuery, offsets[0], int(LeaseDuration.Seconds()))); err != nil {
		return nil, err
	}
	return m.Load(ctx, q, offsets)
}

func (m mySQL) SetLeaseExpiry(ctx context.Context, q Querier, holder int64, ttl time.Duration) error {
	const query = `update {table}_lease set held_until = utc_timestamp(6) + interval %d second where id = 1 and message_id = %d`
	return execute(ctx, q, m.expand(query, int(ttl.Seconds()), holder))
}

func (m mySQL) AcquireOrRenewLease(ctx context.Context, q Querier, owner int64) (OffsetRange, error) {
	const (
		takeQuery = `update {table}_lease set held_until = utc_timestamp(6) + interval %[1]d second, message_id = %[2]d
		where id = 1 and (message_id = %[2]d or utc_timestamp(6) >= held_until)`
		checkQuery = "select message_id = %d from {table}_lease where id = 1"
	)

	if err := execute(ctx, q, m.expand(takeQuery, int(LeaseDuration.Seconds()), owner)); err != nil {
		return OffsetRange{}, err
	}

	// Read the holder back, since RowsAffected may not count a renewal that leaves the row
	// unchanged.
	var hasLease bool
	err := q.QueryRowContext(ctx, m.expand(checkQuery, owner)).Scan(&hasLease)
	if err != nil || !hasLease {
		return OffsetRange{}, err
	}

	// Reading the range last lets this pass take the messages that were committed in the meantime.
	waiting, err := offsetsUpToLast(ctx, m, q)
	if err != nil || !waiting.IsEmpty() {
		return waiting, err
	}
	return OffsetRange{}, m.ReleaseLease(ctx, q, owner)
}

func (m mySQL) ReleaseLease(ctx context.Context, q Querier, holder int64) error {
	return m.SetLeaseExpiry(ctx, q, holder, 0)
}
