package postgres_test

import (
	"context"
	"errors"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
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

// The rows span many chunks, and some are larger than a chunk.
func TestLargeResultMatchesThePools(t *testing.T) {
	t.Parallel()
	b := open(t, pgtest.Config(t, 2))

	for _, query := range []string{
		`select n, nullif(n % 3, 0), repeat('x', case when n % 500 = 0 then 70000 else n % 300 end), ''::bytea
			from generate_series(1, 3000) n`,
		"select from generate_series(1, 3)",
	} {
		collect := func(rows pgx.Rows, err error) [][]any {
			require.NoError(t, err)
			values, err := pgx.CollectRows(rows, func(row pgx.CollectableRow) ([]any, error) { return row.Values() })
			require.NoError(t, err)
			return values
		}
		want := collect(b.pool.Query(t.Context(), query))

		require.NoError(t, b.deliver(t, func(ctx context.Context, tx pgx.Tx) error {
			require.Equal(t, want, collect(tx.Query(ctx, query)))
			return nil
		}))
	}
}

func TestRawValuesOutlastTheirRow(t *testing.T) {
	t.Parallel()
	b := open(t, pgtest.Config(t, 2))

	require.NoError(t, b.deliver(t, func(ctx context.Context, tx pgx.Tx) error {
		rows, _ := tx.Query(ctx, "values ('a'), ('b')")
		raw, err := pgx.CollectRows(rows, func(row pgx.CollectableRow) ([][]byte, error) { return row.RawValues(), nil })
		require.Equal(t, [][][]byte{{[]byte("a")}, {[]byte("b")}}, raw)
		return err
	}))
}

func TestScanFollowsEachRowsDestinations(t *testing.T) {
	t.Parallel()
	b := open(t, pgtest.Config(t, 2))

	require.NoError(t, b.deliver(t, func(ctx context.Context, tx pgx.Tx) error {
		rows, err := tx.Query(ctx, "select generate_series(1, 4)")
		require.NoError(t, err)
		defer rows.Close()

		var number int
		var text string
		for _, dest := range []any{nil, &number, &text} {
			require.True(t, rows.Next())
			require.NoError(t, rows.Scan(dest))
		}
		require.Equal(t, 2, number)
		require.Equal(t, "3", text)

		require.True(t, rows.Next())
		require.ErrorAs(t, rows.Scan(new(bool)), new(pgx.ScanArgError))
		return nil
	}))
}

//nolint:paralleltest // Allocations are counted for the whole process.
func TestLargeResultAllocatesNothingPerRow(t *testing.T) {
	const count = 20_000
	b := open(t, pgtest.Config(t, 2))

	require.NoError(t, b.deliver(t, func(ctx context.Context, tx pgx.Tx) error {
		allocations := testing.AllocsPerRun(1, func() {
			var n, sum int64
			rows, _ := tx.Query(ctx, "select generate_series(1, $1::bigint)", count)
			_, err := pgx.ForEachRow(rows, []any{&n}, func() error {
				sum += n
				return nil
			})
			require.NoError(t, err)
			require.EqualValues(t, count*(count+1)/2, sum)
		})
		require.Less(t, allocations, count/20.0)
		return nil
	}))
}

type swallowingScanner struct{}

func (swallowingScanner) ScanRow(rows pgx.Rows) error {
	_ = rows.Scan(nil, new(int))
	return nil
}

func TestFailedScanIsKeptAsOnThePool(t *testing.T) {
	t.Parallel()
	b := open(t, pgtest.Config(t, 2))
	const query = "select g, 'x'::text from generate_series(1, 3) g"

	for name, then := range map[string]func(rows pgx.Rows){
		"Scan":       func(rows pgx.Rows) { _ = rows.Scan(new(int), nil) },
		"RowScanner": func(rows pgx.Rows) { _ = rows.Scan(swallowingScanner{}) },
		"Values":     func(rows pgx.Rows) { _, _ = rows.Values() },
	} {
		read := func(rows pgx.Rows, err error) string {
			require.NoError(t, err)
			defer rows.Close()

			require.True(t, rows.Next())
			require.Error(t, rows.Scan(nil, new(int)))
			then(rows)
			require.False(t, rows.Next(), name)
			require.Error(t, rows.Err(), name)
			return rows.Err().Error()
		}

		_ = b.deliver(t, func(ctx context.Context, tx pgx.Tx) error {
			require.Equal(t, read(b.pool.Query(ctx, query)), read(tx.Query(ctx, query)), name)
			require.Equal(t, b.pool.QueryRow(ctx, query).Scan(swallowingScanner{}), tx.QueryRow(ctx, query).Scan(swallowingScanner{}))
			return idempotency.Permanent(errors.New("leave the event unclaimed"))
		})
	}
}
