package shards

import (
	"context"
	"errors"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/pause"
)

// slowClaim is how long a message keeps its slot (its share of a parallel subscriber's concurrency
// limit) while it waits for a claim. A healthy database responds sooner.
const slowClaim = time.Second

// Claim implements [idempotency.Store]. If the claim fails or takes more than a second, a parallel
// subscriber can start another message in its place, so that one slow shard doesn't tie up every
// worker.
func (s *Store) Claim(ctx context.Context, c idempotency.Claim) (idempotency.Tx, *idempotency.Record, error) {
	// The claims that implement pausing belong to no tenant, so every shard gets a copy.
	if pause.Owns(c.SubscriberID) {
		return s.claimEverywhere(ctx, c)
	}

	slot := slotFrom(ctx)

	m, err := s.member(s.nameOf(c.EventID))
	if err != nil {
		slot.release()
		return nil, nil, err
	}

	// An unhealthy shard is likely to keep the message waiting, so give up the slot until the shard
	// has responded.
	if slot.canRelease() && m.isUnhealthy.Load() {
		slot.release()
		if err := m.probe(ctx, c); err != nil {
			return nil, nil, err
		}
	}

	// Get the slot back if the probe or an earlier attempt released it. The wait also ends, without
	// a slot, if ctx is canceled.
	slot.acquire()
	if err := ctx.Err(); err != nil {
		return nil, nil, err
	}
	return m.claimWithSlot(ctx, c, slot)
}

// probe tests an unhealthy shard by claiming the event and rolling back. If it kept the
// transaction, the messages that piled up during an outage would exhaust the connection pool while
// they wait to get their slots back.
func (m *member) probe(ctx context.Context, c idempotency.Claim) error {
	tx, record, err := m.claim(ctx, c)
	if err != nil {
		return err
	}
	if record != nil {
		// The event is a duplicate, so there's no transaction to roll back.
		return nil
	}

	rollbackCtx, cancel := context.WithTimeout(context.WithoutCancel(ctx), shardTimeout)
	defer cancel()
	return m.wrapError(tx.Rollback(rollbackCtx))
}

// claimWithSlot claims the event, and releases the slot in the meantime if the shard is slow.
// Afterwards, the message has its slot unless the shard has failed.
func (m *member) claimWithSlot(
	ctx context.Context, c idempotency.Claim, slot messageSlot,
) (idempotency.Tx, *idempotency.Record, error) {
	released := make(chan struct{})
	timer := time.AfterFunc(slowClaim, func() {
		defer close(released)
		m.isUnhealthy.Store(true)
		slot.release()
	})

	tx, record, err := m.claim(ctx, c)

	// Let the timer's function finish, or it could release the slot after we've reacquired it.
	hasFired := !timer.Stop()
	if hasFired {
		<-released
	}

	if isFailure(err) {
		slot.release()
		return tx, record, err
	}
	slot.acquire()
	return tx, record, err
}

// claim claims the event on this shard, and updates the shard's health.
func (m *member) claim(ctx context.Context, c idempotency.Claim) (idempotency.Tx, *idempotency.Record, error) {
	shard, err := m.get(ctx)
	if err != nil {
		m.isUnhealthy.Store(true)
		return nil, nil, m.wrapError(err)
	}

	tx, record, err := shard.Claim(ctx, c)
	m.isUnhealthy.Store(isFailure(err))
	return tx, record, m.wrapError(err)
}

// isFailure reports whether a claim's error reflects on the shard's health.
func isFailure(err error) bool {
	return err != nil && !errors.Is(err, pause.ErrRefused)
}
