package postgres_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
)

func TestExample(t *testing.T) {
	pool := pgtest.ForExample(t)

	Example()

	var labels int
	require.NoError(t, pool.QueryRow(t.Context(), "select count(*) from label").Scan(&labels))
	require.Equal(t, 1, labels)
}
