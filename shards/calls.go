package shards

import (
	"context"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
)

// BeginCall implements [idempotency.CallLedger].
func (s *Store) BeginCall(ctx context.Context, c idempotency.CallIntent) (*idempotency.CallRecord, error) {
	shard, err := s.shardFor(ctx, c.Key)
	if err != nil {
		return nil, err
	}
	return shard.BeginCall(ctx, c)
}

// EndCall implements [idempotency.CallLedger].
func (s *Store) EndCall(ctx context.Context, c idempotency.CallIntent, answer []byte) ([]byte, error) {
	shard, err := s.shardFor(ctx, c.Key)
	if err != nil {
		return nil, err
	}
	return shard.EndCall(ctx, c, answer)
}

// OpenCalls implements [idempotency.Operator].
func (s *Store) OpenCalls(
	ctx context.Context, name string, olderThan time.Duration, limit int,
) ([]idempotency.CallRecord, error) {
	limit = max(limit, 0)
	calls, err := gatherLists(ctx, s, func(ctx context.Context, shard Shard) ([]idempotency.CallRecord, error) {
		return shard.OpenCalls(ctx, name, olderThan, limit)
	})
	return oldest(calls, func(c idempotency.CallRecord) time.Time { return c.BegunAt }, limit), err
}

// LookupCall implements [idempotency.Operator].
func (s *Store) LookupCall(ctx context.Context, id idempotency.CallID) (*idempotency.CallRecord, error) {
	if !s.hasShardFor(id.Key) {
		return nil, nil
	}

	shard, err := s.shardFor(ctx, id.Key)
	if err != nil {
		return nil, err
	}
	return shard.LookupCall(ctx, id)
}

// AnswerCall implements [idempotency.Operator].
func (s *Store) AnswerCall(ctx context.Context, id idempotency.CallID, answer []byte) (existed bool, err error) {
	shard, err := s.shardFor(ctx, id.Key)
	if err != nil {
		return false, err
	}
	return shard.AnswerCall(ctx, id, answer)
}

// ForgetCall implements [idempotency.Operator].
func (s *Store) ForgetCall(ctx context.Context, id idempotency.CallID) (deleted bool, err error) {
	shard, err := s.shardFor(ctx, id.Key)
	if err != nil {
		return false, err
	}
	return shard.ForgetCall(ctx, id)
}

// CountCalls returns the approximate number of call records. It's meant only for the library's own
// use.
func (s *Store) CountCalls(ctx context.Context) (total int64, _ error) {
	counts, err := stores.Gather(ctx, s, allShards, func(ctx context.Context, db stores.Database) ([]int64, error) {
		count, err := db.Queries.CountCalls(ctx)
		return []int64{count}, err
	})

	for _, count := range counts {
		total += count
	}
	return total, err
}
