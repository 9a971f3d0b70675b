package sqlstore

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/database/sqltext"
)

var _ idempotency.BatchStore = (*Store)(nil)

// ClaimBatch implements [idempotency.BatchStore]. It takes one more round trip than Claim, and returns
// [errors.ErrUnsupported] if the tables were created with [WithShardKey].
func (s *Store) ClaimBatch(ctx context.Context, batch []idempotency.Claim) (idempotency.Tx, []*idempotency.Record, error) {
	if s.tables.Sharding != nil {
		return nil, nil, fmt.Errorf("sqlstore: %w: events with a shard key may be on different shards; use an ordinary handler", errors.ErrUnsupported)
	}
	var took time.Duration
	insert := func(first idempotency.Tx, others []idempotency.Claim) (bool, error) {
		defer func(began time.Time) { took = time.Since(began) }(time.Now())
		return first.(*tx).insertOthers(ctx, others) //nolint:forcetypeassert // Claim returns no other type.
	}
	held, records, err := s.claims.ClaimBatch(ctx, s, batch, insert)
	if held != nil && s.levels.Syntax == sqltext.MySQL && took > slowInsert+time.Duration(s.lastBatchInsert.Swap(int64(took))) {
		// The insert has probably waited for a rollback, so it has locked a gap in which other events insert their claims.
		cleanup, cancel := wait.Detached(ctx)
		defer cancel()
		if err = held.Rollback(cleanup); err == nil {
			held, records, err = s.claims.ClaimBatch(ctx, s, batch, insert)
		}
	}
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
