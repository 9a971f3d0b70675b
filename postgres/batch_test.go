package postgres_test

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/transaction"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
)

func TestExpectedDuplicatesAreFoundWithoutAnInsert(t *testing.T) {
	t.Parallel()
	b := openBeginner(t, &pgtest.Wire{})
	ctx := transaction.WithDuplicatesHint(t.Context())
	old, _, err := b.ClaimBatch(ctx, []idempotency.Claim{claimOf("2"), claimOf("3")})
	require.NoError(t, err)
	require.NoError(t, old.Commit(ctx, nil))
	// An insert of the first claim would fail.
	b.exec(t, "alter table {schema}.idempotency_claim add check (event_id <> '1')")

	tx, records, err := b.ClaimBatch(ctx, []idempotency.Claim{claimOf("1"), claimOf("2")})

	require.NoError(t, err)
	require.Nil(t, tx)
	require.Len(t, records, 1)
	require.Equal(t, claimOf("2").Key, records[0].Key)
}

func TestExpectedDuplicatesDoNotHideAFullPool(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		b := openBeginner(t, &pgtest.Wire{})
		only, err := b.pool.Acquire(t.Context())
		require.NoError(t, err)
		defer only.Release()
		ctx, cancel := context.WithTimeout(transaction.WithDuplicatesHint(t.Context()), time.Minute)
		defer cancel()

		_, _, err = b.ClaimBatch(ctx, []idempotency.Claim{claimOf("1"), claimOf("2")})

		require.ErrorContains(t, err, "pool")
		require.NoError(t, ctx.Err())
	})
}
