package outbox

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

// takeBatch returns no messages if the lease is held. It needs a transaction, which keeps the
// lease's row locked between the check and the update.
func (m mySQL) takeBatch(ctx context.Context, q querier) ([]storedMessage, error) {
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

	if err := execute(ctx, q, m.expand(takeQuery, offsets[0], int(leaseDuration.Seconds()))); err != nil {
		return nil, err
	}
	return m.load(ctx, q, offsets)
}

func (m mySQL) setLeaseExpiry(ctx context.Context, q querier, holder int64, ttl time.Duration) error {
	const query = `update {table}_lease set held_until = utc_timestamp(6) + interval %d second where id = 1 and message_id = %d`
	return execute(ctx, q, m.expand(query, int(ttl.Seconds()), holder))
}

func (m mySQL) acquireOrRenewLease(ctx context.Context, q querier, owner int64) (offsetRange, error) {
	const (
		takeQuery = `update {table}_lease set held_until = utc_timestamp(6) + interval %[1]d second, message_id = %[2]d
		where id = 1 and (message_id = %[2]d or utc_timestamp(6) >= held_until)`
		checkQuery = "select message_id = %d from {table}_lease where id = 1"
	)

	if err := execute(ctx, q, m.expand(takeQuery, int(leaseDuration.Seconds()), owner)); err != nil {
		return offsetRange{}, err
	}

	// Read the holder back, since RowsAffected may not count a renewal that leaves the row
	// unchanged.
	var hasLease bool
	err := q.QueryRowContext(ctx, m.expand(checkQuery, owner)).Scan(&hasLease)
	if err != nil || !hasLease {
		return offsetRange{}, err
	}

	// Reading the range last lets this pass take the messages that were committed in the meantime.
	waiting, err := offsetsUpToLast(ctx, m, q)
	if err != nil || !waiting.isEmpty() {
		return waiting, err
	}
	return offsetRange{}, m.releaseLease(ctx, q, owner)
}

func (m mySQL) releaseLease(ctx context.Context, q querier, holder int64) error {
	return m.setLeaseExpiry(ctx, q, holder, 0)
}
