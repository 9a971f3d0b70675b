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
	_, err := gather(ctx, s, func(ctx context.Context, shard Shard) (noResult, error) {
		return noResult{}, stores.Commit(ctx, shard, c)
	})
	if err != nil {
		return nil, nil, err
	}
	return nil, &idempotency.Record{Claim: c}, nil
}

// lookupAnywhere returns the claim from the first shard that has it, and fails only if no shard
// responds. Since one copy is enough, it leaves lazy shards closed unless none is open yet.
func (s *Store) lookupAnywhere(ctx context.Context, key idempotency.Key) (*idempotency.Record, error) {
	type response struct {
		received bool                // false if the shard failed or was skipped
		record   *idempotency.Record // nil if the shard doesn't have the claim
	}
	lookup := func(ctx context.Context, shard Shard) (response, error) {
		record, err := shard.Lookup(ctx, key)
		if err != nil {
			return response{}, err
		}
		return response{received: true, record: record}, nil
	}

	isAnyOpen := slices.ContainsFunc(s.names, func(name string) bool { return s.members[name].isOpen() })
	responses, err := fanOut(s, func(m *member) (response, error) {
		if isAnyOpen && !m.isOpen() {
			return response{}, nil
		}
		return runWithTimeout(ctx, m, lookup)
	})

	// If any shard responded, the errors from the others don't matter.
	responses = slices.DeleteFunc(responses, func(r response) bool { return !r.received })
	if len(responses) == 0 {
		return nil, err
	}

	for _, r := range responses {
		if r.record != nil {
			return r.record, nil
		}
	}
	return nil, nil
}

// forgetEverywhere deletes the claim from every shard, and reports whether any of them had it.
func (s *Store) forgetEverywhere(ctx context.Context, key idempotency.Key) (existed bool, err error) {
	found, err := gather(ctx, s, func(ctx context.Context, shard Shard) (bool, error) {
		return shard.Forget(ctx, key)
	})
	return slices.Contains(found, true), err
}
