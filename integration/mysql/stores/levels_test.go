package stores

import (
	"context"
	"database/sql"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

func TestRepeatableReadHasToBeChosen(t *testing.T) {
	t.Parallel()
	db, _ := dbtest.MySQL.Empty(t, 1)
	require.NoError(t, sqlstore.Migrate(t.Context(), db, sqlstore.MySQL()), "a migration job needs no level")

	type constructor = func(context.Context, *sql.DB, sqlstore.Dialect, ...sqlstore.Option) (*sqlstore.Store, error)
	for _, construct := range []constructor{sqlstore.Open, sqlstore.New} {
		open := func(poolLevel string, opts ...sqlstore.Option) error {
			dbtest.ExecuteAll(t, db, "set session transaction isolation level "+poolLevel)
			return dbtest.ErrorOf(construct(t.Context(), db, sqlstore.MySQL(), opts...))
		}

		err := open("repeatable read")
		require.ErrorIs(t, err, idempotency.ErrSetup)
		require.ErrorContains(t, err, "sqlstore.WithIsolation(sql.LevelReadCommitted)")
		require.ErrorContains(t, err, "gap locks")

		err = open("repeatable read", sqlstore.WithIsolation(sql.LevelSerializable, "sell"))
		require.ErrorIs(t, err, idempotency.ErrSetup, "the other subscribers have no level")

		require.NoError(t, open("repeatable read", sqlstore.WithIsolation(sql.LevelRepeatableRead)))
		require.NoError(t, open("repeatable read", sqlstore.ForOperators()))
		require.NoError(t, open("read committed"))
		require.NoError(t, open("serializable"))
	}
}
