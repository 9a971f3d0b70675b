package shards

import (
	"context"
	"time"

	"github.com/watermill-idempotency/idempotency"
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
