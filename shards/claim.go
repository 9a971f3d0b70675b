package shards

import (
	"context"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/contract"
	"github.com/watermill-idempotency/idempotency/internal/core/pause"
)

// slowClaim is how long a claim keeps its slot. A healthy database answers sooner.
const slowClaim = time.Second

// Claim implements [idempotency.Store]. If the claim fails or takes more than a second, a parallel subscriber can start
// another message in its place, so that one slow shard doesn't tie up every worker.
func (s *Store) Claim(ctx context.Context, c idempotency.Claim) (idempotency.Tx, *idempotency.Record, error) {
	if pause.Owns(c.SubscriberID) {
		return s.claimEverywhere(ctx, c)
	}
	needSlot, hasSlots := ctx.Value(contract.SlotKey{}).(contract.SlotFunc)
	// A parallel subscriber has a slot for each message that it runs at once. If another handler has called this one, the slot is not
	// given away. The next message might take it and then wait for the locks of that handler, which could never get its slot back.
	if _, err := idempotency.TxFromContext[any](ctx); err == nil || !hasSlots {
		needSlot, hasSlots = func(bool) {}, false
	}
	m, err := s.member(s.nameOf(c.EventID))
	if err != nil {
		needSlot(false)
		return nil, nil, err
	}
	if hasSlots && m.isTroubled.Load() {
		needSlot(false)
		if err := m.probe(ctx, c); err != nil {
			return nil, nil, err
		}
	}
	needSlot(true)
	if err := ctx.Err(); err != nil {
		return nil, nil, err
	}

	freed := make(chan struct{})
	slow := time.AfterFunc(slowClaim, func() {
		defer close(freed)
		m.isTroubled.Store(true)
		needSlot(false)
	})
	tx, record, err := m.claim(ctx, c)
	if !slow.Stop() {
		<-freed
	}
	needSlot(err == nil)
	return tx, record, err
}

// probe tries a claim and gives it back. Otherwise, the messages of an outage would use up the pool while they wait for slots.
func (m *member) probe(ctx context.Context, c idempotency.Claim) error {
	tx, record, err := m.claim(ctx, c)
	if err != nil || record != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), maxSilence)
	defer cancel()
	return m.named(tx.Rollback(ctx))
}

func (m *member) claim(ctx context.Context, c idempotency.Claim) (tx idempotency.Tx, record *idempotency.Record, err error) {
	shard, err := m.get(ctx)
	if err == nil {
		tx, record, err = shard.Claim(ctx, c)
	}
	m.isTroubled.Store(err != nil)
	return tx, record, m.named(err)
}
