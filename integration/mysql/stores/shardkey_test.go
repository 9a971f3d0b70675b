package stores

import (
	"database/sql"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/shardtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

func TestShardKey(t *testing.T) {
	t.Parallel()
	shardtest.Run(t, func(t *testing.T) *sql.DB {
		t.Parallel()
		return dbtest.OpenDB(t, "mysql", dbtest.MySQLConfig(t, "").FormatDSN(), 4)
	})
}

func TestShardKeyNeedsItsOwnTables(t *testing.T) {
	t.Parallel()
	db := dbtest.OpenMySQL(t, "").Pool

	_, err := sqltest.NewStore(t.Context(), db, sqlstore.MySQL(), shardtest.ByCustomer)

	require.ErrorContains(t, err, "created without WithShardKey")
	require.ErrorContains(t, sqlstore.Migrate(t.Context(), db, sqlstore.MySQL(), shardtest.ByCustomer), "created without WithShardKey")
	require.ErrorContains(t, sqlstore.Migrate(t.Context(), db, sqlstore.SQLite(), shardtest.ByCustomer), "is for Vitess")
}
