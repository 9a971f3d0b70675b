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
// It returns [errors.ErrUnsupported] if the pool has a PrepareConn or BeforeAcquire hook, because
// the hook might apply one event's tenant to the whole batch.
func (s *Store) ClaimBatch(
	ctx context.Context,
	batch []idempotency.Claim,
) (idempotency.Tx, []*idempotency.Record, error) {
	if s.hasAcquireHook {
		return nil, nil, fmt.Errorf(
			"postgres: %w: can't process events in batches when the pool has a PrepareConn or BeforeAcquire hook, "+
				"because the hook could apply one event's session settings to the whole batch; "+
				"use a pool without these hooks", errors.ErrUnsupported)
	}

	insert := func(first idempotency.Tx, others []idempotency.Claim) (bool, error) {
		t := first.(*tx) //nolint:forcetypeassert // Claim returns no other type.
		return t.insertOthers(ctx, others)
	}

	batchTx, duplicates, err := s.parts.Claims.ClaimBatch(ctx, s, batch, insert)
	if err != nil {
		return nil, nil, fmt.Errorf("postgres: claim batch: %w", err)
	}
	return batchTx, duplicates, nil
}

// insertOthers adds the rest of a batch's claims to the transaction that holds the first one, and
// reports whether they were all new.
func (t *tx) insertOthers(ctx context.Context, others []idempotency.Claim) (allNew bool, err error) {
	t.Others = others

	var inserted int64
	statements := &pgx.Batch{}
	if len(others) > 0 {
		insert := statements.Queue(t.store.parts.Claims.ClaimOthers, claims.OthersArgs(others)...)
		insert.Exec(func(tag pgconn.CommandTag) error {
			inserted = tag.RowsAffected()
			return nil
		})
	}

	// The gates tell parking which of the events have to wait behind a parked event.
	if gates := t.store.parts.Parked.GatesFrom(ctx); gates != nil {
		check := statements.Queue(t.store.parts.Parked.Gates, tables.Portable(gates.Args())...)
		check.Query(func(rows pgx.Rows) error { return gates.Read(rows) })
	}

	if err := t.conn.SendBatch(ctx, statements).Close(); err != nil {
		return false, err
	}
	return inserted == int64(len(others)), nil
}
