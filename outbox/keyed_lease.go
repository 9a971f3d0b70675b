package outbox

import (
	"context"
	"database/sql"
	"time"

	"github.com/watermill-idempotency/idempotency/outbox/internal/dialect"
)

// updateLease tries to take or renew the lease, and returns the range of the waiting messages. If
// the table is empty or another instance has taken over, it releases any lease left from an earlier
// poll and returns an empty range.
func (f *keyedForwarder) updateLease(ctx context.Context, conn *sql.Conn) (dialect.OffsetRange, error) {
	if f.tableState == tableHasMessages {
		waiting, err := f.outbox.dialect.AcquireOrRenewLease(ctx, conn, f.owner)
		if err != nil || !waiting.IsEmpty() {
			return waiting, err
		}
	}

	hadLease := f.hasLease()
	if hadLease {
		return dialect.OffsetRange{}, f.outbox.dialect.ReleaseLease(ctx, conn, f.owner)
	}
	return dialect.OffsetRange{}, nil
}

// hasLease reports whether this instance had the lease after its last successful poll and hasn't
// released it since.
func (f *keyedForwarder) hasLease() bool {
	return !f.leasedAt.IsZero()
}

// recordLease handles a poll that got the lease. A new lease resets the record of the publisher's
// successes and failures, while a renewal keeps it.
func (f *keyedForwarder) recordLease() {
	if f.hasLease() {
		return
	}

	f.leasedAt = time.Now()
	f.hasFailed = false
	f.hasPublished.Store(false)
}

// standBy handles a poll that didn't get the lease. The index is expensive to build, so it's kept
// for the next lease unless the table is empty.
func (f *keyedForwarder) standBy() {
	f.leasedAt = time.Time{}

	if f.tableState == tableEmpty {
		f.abandonRuns()
		f.index = newIndex()
		f.brokerFailures.resolve()
	}
}

// shouldYield reports whether to release the lease so that another instance can try. A failure
// doesn't show whether the message or this instance's publisher is to blame, so any failure leads
// to yielding eventually, and sooner if nothing has succeeded. Each yield holds up the other
// ordering keys for about half a second.
func (f *keyedForwarder) shouldYield() bool {
	if !f.hasLease() || !f.hasFailed {
		return false
	}

	leaseAge := time.Since(f.leasedAt)
	if f.publisherSeemsBroken() {
		return leaseAge >= retryInterval
	}
	return leaseAge >= dialect.LeaseDuration
}

// publisherSeemsBroken reports whether there have only been failures since this instance last took
// the lease.
func (f *keyedForwarder) publisherSeemsBroken() bool {
	return f.hasFailed && !f.hasPublished.Load()
}

// releaseIfIdle gives up the lease if there's nothing to do but wait for the next pass. A crash
// during that wait would repeat the published messages, and leave the lease for others to wait out.
func (f *keyedForwarder) releaseIfIdle(ctx context.Context) {
	hasWork := len(f.index.queues) > 0 || f.timeToNextPass() <= 0
	if hasWork || f.isDraining() {
		return
	}

	ctx, cancel := withPollGrace(ctx)
	defer cancel()

	if err := f.deletePublishedAndRelease(ctx); err != nil {
		f.recordPollFailure(err)
		return
	}

	// Unless a commit announces new messages, the next pass can start with a peek.
	f.tableState = tableEmpty
}

// stepDown gives up the lease. If the database can't be told, the lease expires by itself.
func (f *keyedForwarder) stepDown(ctx context.Context) {
	if f.hasLease() || len(f.published) > 0 {
		_ = f.deletePublishedAndRelease(ctx)
	}

	f.leasedAt = time.Time{}
}

// deletePublishedAndRelease deletes the published messages and releases the lease in one
// transaction, so that the next holder doesn't publish them again.
func (f *keyedForwarder) deletePublishedAndRelease(ctx context.Context) error {
	err := f.deletePublishedThen(ctx, func(conn *sql.Conn) error {
		return f.outbox.dialect.ReleaseLease(ctx, conn, f.owner)
	})
	if err != nil {
		return err
	}

	f.leasedAt = time.Time{}
	return nil
}
