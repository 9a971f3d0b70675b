package dialect

import (
	"context"
	"database/sql"
	"math"
	"time"
)

// On SQLite, the lease is a row in {table}_lease, whose holder is either a batch's first offset or
// an owner ID. Releasing the lease deletes the row, so an expired row means that its holder hasn't
// finished.
//
// A sequential forwarder uses TakeBatch and SetLeaseExpiry, where a ttl of zero releases the
// lease. A keyed forwarder uses AcquireOrRenewLease and ReleaseLease.

// leaseState says whether another holder has the lease.
type leaseState int

const (
	leaseFree leaseState = iota
	leaseHeld
	leaseExpired
)

func (s *sqlite) TakeBatch(ctx context.Context, q Querier) ([]Message, error) {
	state, err := s.readLease(ctx, q, noOwner)
	if err != nil || state == leaseHeld {
		return nil, err
	}
	if err := s.requireWriteLock(q, state); err != nil {
		return nil, err
	}

	offsets, err := nextBatchOffsets(ctx, s, q, math.MaxInt64)
	if err != nil || len(offsets) == 0 {
		return nil, err
	}

	if err := s.writeLease(ctx, q, offsets[0]); err != nil {
		return nil, err
	}
	return s.Load(ctx, q, offsets)
}

func (s *sqlite) SetLeaseExpiry(ctx context.Context, q Querier, firstOffset int64, ttl time.Duration) error {
	if ttl == 0 {
		return s.ReleaseLease(ctx, q, firstOffset)
	}

	const query = "update {table}_lease set held_until = {time ?} where holder = ?"
	return s.execWrite(ctx, q, query, int(ttl.Seconds()), firstOffset)
}

func (s *sqlite) AcquireOrRenewLease(ctx context.Context, q Querier, owner int64) (OffsetRange, error) {
	state, err := s.readLease(ctx, q, owner)
	if err != nil || state == leaseHeld {
		return OffsetRange{}, err
	}

	waiting, err := offsetsUpToLast(ctx, s, q)
	if err != nil || waiting.IsEmpty() {
		return OffsetRange{}, err
	}

	if err := s.requireWriteLock(q, state); err != nil {
		return OffsetRange{}, err
	}
	if err := s.writeLease(ctx, q, owner); err != nil {
		return OffsetRange{}, err
	}
	return waiting, nil
}

func (s *sqlite) ReleaseLease(ctx context.Context, q Querier, holder int64) error {
	return s.execWrite(ctx, q, "delete from {table}_lease where holder = ?", holder)
}

// readLease returns the lease's state, treating owner's own lease as free. It needs no write lock,
// so an instance that's standing by never does more than read.
func (s *sqlite) readLease(ctx context.Context, q Querier, owner int64) (leaseState, error) {
	const query = "select max(held_until > {time 0}) from {table}_lease where holder <> ?"

	// The result is NULL if there's no other holder, and false if that holder's lease has expired.
	var isHeldByOther sql.NullBool
	if err := s.queryRow(ctx, q, query, owner).Scan(&isHeldByOther); err != nil {
		return 0, err
	}

	switch {
	case !isHeldByOther.Valid:
		return leaseFree, nil
	case isHeldByOther.Bool:
		return leaseHeld, nil
	default:
		return leaseExpired, nil
	}
}

// requireWriteLock returns an error that makes [sqlite.Transact] start over with the write lock,
// unless q already has it. An expired lease has its own error because its holder may only be
// waiting for that lock; see [takeoverDelay].
func (s *sqlite) requireWriteLock(q Querier, state leaseState) error {
	switch {
	case s.hasWriteLock(q):
		return nil
	case state == leaseExpired:
		return errNeedsLockForTakeover
	default:
		return errNeedsLock
	}
}

// writeLease gives the lease to holder. q must hold the write lock.
//
// It deletes and reinserts the row because that always changes a page, which an UPDATE within the
// same millisecond wouldn't. The commit therefore syncs the log to disk, including any messages
// that the service committed with a weaker synchronous setting, so a power failure can't undo a
// transaction whose messages have been published.
func (s *sqlite) writeLease(ctx context.Context, q Querier, holder int64) error {
	if err := s.exec(ctx, q, "delete from {table}_lease"); err != nil {
		return err
	}

	const query = "insert into {table}_lease (holder, held_until) values (?, {time ?})"
	return s.exec(ctx, q, query, holder, int(LeaseDuration.Seconds()))
}
