package stores

import (
	"database/sql"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// The log line names no database, so other tests must not run meanwhile.
func TestMySQLOpenAsksForALevel(t *testing.T) { //nolint:paralleltest // The reason is above.
	db, _ := dbtest.MySQL.Empty(t, 1)
	asks := func(opts ...sqlstore.Option) bool {
		count := func() int {
			return len(logtest.Default().With("level=ERROR", "open the store with sqlstore.WithIsolation"))
		}
		before := count()
		_, err := sqlstore.Open(t.Context(), db, sqlstore.MySQL(), opts...)
		require.NoError(t, err)
		return count() > before
	}

	require.True(t, asks())
	require.True(t, asks(sqlstore.WithIsolation(sql.LevelSerializable, "sell")), "the other subscribers have no level")
	require.False(t, asks(sqlstore.WithIsolation(sql.LevelRepeatableRead)))
	require.False(t, asks(sqlstore.ForOperators()))
	dbtest.ExecuteAll(t, db, "set session transaction isolation level read committed")
	require.False(t, asks())
}
