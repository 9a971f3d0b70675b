package shards

import (
	"cmp"
	"context"
	"slices"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
)

// The claims of a pause belong to no tenant. Each shard stores them, so that neither a new shard nor one that is down ends a pause.

// claimEverywhere commits the claim and returns its record, because no transaction spans shards.
func (s *Store) claimEverywhere(ctx context.Context, c idempotency.Claim) (idempotency.Tx, *idempotency.Record, error) {
	_, err := gather(ctx, s, func(ctx context.Context, shard Shard) ([]struct{}, error) { return nil, stores.Commit(ctx, shard, c) })
	if err != nil {
		return nil, nil, err
	}
	return nil, &idempotency.Record{Claim: c}, nil
}

// lookupAnywhere fails only if no shard answers. If some shards are open, it leaves the others closed.
func (s *Store) lookupAnywhere(ctx context.Context, key idempotency.Key) (*idempotency.Record, error) {
	isOpen := func(name string) bool { return s.members[name].shard.Load() != nil }
	hasOpen := slices.ContainsFunc(s.names, isOpen)
	answers, err := atOnce(s, func(m *member) ([]*idempotency.Record, error) {
		if hasOpen && !isOpen(m.name) {
			return nil, nil
		}
		return askBriefly(ctx, m, func(ctx context.Context, shard Shard) ([]*idempotency.Record, error) {
			record, err := shard.Lookup(ctx, key)
			if err != nil {
				return nil, err
			}
			return []*idempotency.Record{record}, nil
		})
	})
	if len(answers) == 0 {
		return nil, err
	}
	return cmp.Or(answers...), nil
}

func (s *Store) forgetEverywhere(ctx context.Context, key idempotency.Key) (existed bool, err error) {
	answers, err := gather(ctx, s, func(ctx context.Context, shard Shard) ([]bool, error) {
		existed, err := shard.Forget(ctx, key)
		return []bool{existed}, err
	})
	return slices.Contains(answers, true), err
}
