package postgres

import (
	"context"
	"errors"
	"fmt"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/claims"
)

var _ idempotency.BatchStore = (*Store)(nil)

// ClaimBatch implements [idempotency.BatchStore]. It takes one more round trip than Claim.
//
// It returns [errors.ErrUnsupported] if the pool has a PrepareConn or BeforeAcquire hook, because the hook might apply
// one event's tenant to the whole batch.
func (s *Store) ClaimBatch(ctx context.Context, batch []idempotency.Claim) (idempotency.Tx, []*idempotency.Record, error) {
	if s.preparesSessions {
		return nil, nil, fmt.Errorf("postgres: %w: the pool's PrepareConn or BeforeAcquire may prepare a session for one event; use a pool without them", errors.ErrUnsupported)
	}
	held, records, err := s.claims.ClaimBatch(ctx, s, batch, func(first idempotency.Tx, others []idempotency.Claim) (bool, error) {
		return first.(*tx).insertOthers(ctx, others) //nolint:forcetypeassert // Claim returns no other type.
	})
	if err != nil {
		return nil, nil, fmt.Errorf("postgres: claim a batch: %w", err)
	}
	return held, records, nil
}

func (t *tx) insertOthers(ctx context.Context, others []idempotency.Claim) (areNew bool, err error) {
	t.Others, areNew = others, true
	statements := &pgx.Batch{}
	if len(others) > 0 {
		statements.Queue(t.store.claims.ClaimOthers, claims.OthersArgs(others)...).Exec(func(tag pgconn.CommandTag) error {
			areNew = tag.RowsAffected() == int64(len(others))
			return nil
		})
	}
	if gates := t.store.parked.GatesFrom(ctx); gates != nil {
		statements.Queue(t.store.parked.Gates, tables.Portable(gates.Args())...).Query(func(rows pgx.Rows) error { return gates.Read(rows) })
	}
	err = t.conn.SendBatch(ctx, statements).Close()
	return areNew, err
}
