package queries_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/queries"
)

func TestActivityWithoutPartsIsEmpty(t *testing.T) {
	t.Parallel()
	plain, err := queries.New(&tables.Tables{Dialect: tables.MySQL{}}, nil, nil, nil)
	require.NoError(t, err)

	for _, parts := range []int{-1, 0} {
		counts, err := plain.Activity(t.Context(), "shipping", time.Hour, parts)
		require.NoError(t, err)
		require.Empty(t, counts)

		counts, err = queries.Sharded{Queries: plain}.Activity(t.Context(), "shipping", time.Hour, parts)
		require.NoError(t, err)
		require.Empty(t, counts)
	}
}
