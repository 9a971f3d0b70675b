package shards

import (
	"context"
	"slices"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
)

// A pause is stored as a claim that belongs to no tenant. Every shard keeps a copy, and any one
// copy is enough, so neither adding a shard nor losing one resumes the handler.

// claimEverywhere commits the claim on every shard. No transaction can span shards, so it returns a
// record instead, as if the claim had already existed.
func (s *Store) claimEverywhere(ctx context.Context, c idempotency.Claim) (idempotency.Tx, *idempotency.Record, error) {
	_, err := gather(ctx, s, func(ctx context.Context, shard Shard) ([]struct{}, error) {
		return nil, stores.Commit(ctx, shard, c)
	})
	if err != nil {
		return nil, nil, err
	}
	return nil, &idempotency.Record{Claim: c}, nil
}

// lookupAnywhere returns the claim from the first shard that has it, and fails only if no shard
// responds. It doesn't open any shards unless all of them are still closed.
func (s *Store) lookupAnywhere(ctx context.Context, key idempotency.Key) (*idempotency.Record, error) {
	// Each shard that responds contributes one element, which is nil if it doesn't have the claim.
	lookup := func(ctx context.Context, shard Shard) ([]*idempotency.Record, error) {
		record, err := shard.Lookup(ctx, key)
		if err != nil {
			return nil, err
		}
		return []*idempotency.Record{record}, nil
	}

	isAnyOpen := slices.ContainsFunc(s.names, func(name string) bool { return s.members[name].isOpen() })
	records, err := fanOut(s, func(m *member) ([]*idempotency.Record, error) {
		if isAnyOpen && !m.isOpen() {
			return nil, nil
		}
		return runWithTimeout(ctx, m, lookup)
	})
	if len(records) == 0 {
		return nil, err
	}

	for _, record := range records {
		if record != nil {
			return record, nil
		}
	}
	return nil, nil
}

// forgetEverywhere deletes the claim from every shard, and reports whether any of them had it.
func (s *Store) forgetEverywhere(ctx context.Context, key idempotency.Key) (existed bool, err error) {
	found, err := gather(ctx, s, func(ctx context.Context, shard Shard) ([]bool, error) {
		existed, err := shard.Forget(ctx, key)
		return []bool{existed}, err
	})
	return slices.Contains(found, true), err
}
