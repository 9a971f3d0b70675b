package postgres_test

import (
	"context"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
)

func TestRowsWithoutACurrentRow(t *testing.T) {
	t.Parallel()

	t.Run("FailedQuery", func(t *testing.T) {
		t.Parallel()
		b := open(t, pgtest.Config(t, 2))

		err := b.deliver(t, func(ctx context.Context, tx pgx.Tx) error {
			rows, queryErr := tx.Query(ctx, "select no_such_column")
			defer rows.Close() //nolint:staticcheck // The rows must be usable even though the query failed.

			require.NotPanics(t, func() { require.ErrorIs(t, rows.Scan(new(int)), queryErr) })
			require.NotPanics(t, func() { rows.TypeMap() })
			return rows.Err()
		})

		require.ErrorContains(t, err, "no_such_column")
	})

	t.Run("EmptyResult", func(t *testing.T) {
		t.Parallel()
		b := open(t, pgtest.Config(t, 2))

		err := b.deliver(t, func(ctx context.Context, tx pgx.Tx) error {
			rows, err := tx.Query(ctx, "select 1 where false")
			require.NoError(t, err)
			defer rows.Close()

			require.False(t, rows.Next())
			require.NotPanics(t, func() { _, err = rows.Values() })
			return err
		})

		require.ErrorContains(t, err, "no current row")
	})
}
