package sqlstore

import (
	"context"
	"errors"
	"fmt"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
)

var _ idempotency.BatchStore = (*Store)(nil)

// ClaimBatch implements [idempotency.BatchStore]. It takes one round trip more than Claim. If the tables have a shard key, it returns
// [errors.ErrUnsupported].
func (s *Store) ClaimBatch(ctx context.Context, batch []idempotency.Claim) (idempotency.Tx, []*idempotency.Record, error) {
	if s.tables.Sharding != nil {
		return nil, nil, fmt.Errorf("sqlstore: %w: events with a shard key may be on different shards; use an ordinary handler", errors.ErrUnsupported)
	}
	held, records, err := s.claims.ClaimBatch(ctx, s, batch, func(first idempotency.Tx, others []idempotency.Claim) (bool, error) {
		return first.(*tx).insertOthers(ctx, others) //nolint:forcetypeassert // Claim returns no other type.
	})
	if err != nil {
		return nil, nil, fmt.Errorf("sqlstore: claim a batch: %w", err)
	}
	return held, records, nil
}

func (t *tx) insertOthers(ctx context.Context, others []idempotency.Claim) (areNew bool, err error) {
	t.Others = others
	stop := drivers.Interrupt(ctx, t.conn.Conn)
	areNew, err = t.store.claims.InsertOthers(ctx, t.conn, others, t.claimed.Mark)
	if !stop() {
		t.store.tables.Discard(t.conn.Conn)
		err = ctx.Err()
	}
	if !areNew || err != nil {
		return false, err
	}
	return true, t.store.parked.AnswerGates(ctx, t.conn)
}
