package sqlstore_test

import (
	"context"
	"testing"

	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/watermill-idempotency/idempotency/internal/testkit/pgstoretest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
)

func TestPostgreSQL(t *testing.T) {
	t.Parallel()
	pgstoretest.Run(t, forSuite(openPGX))
}

// A wrapped pgx takes the way of all other drivers, on which each statement has its own round trip.
func TestWrappedDriver(t *testing.T) {
	t.Parallel()
	pgstoretest.Run(t, forSuite(openEmbedding))
}

func TestQueryModes(t *testing.T) {
	t.Parallel()
	pgstoretest.RunModes(t, forSuite(openPGX))
}

func TestCutAtEachMessage(t *testing.T) {
	t.Parallel()
	pgstoretest.RunCuts(t, forSuite(openPGX))
}

func forSuite(open opener) pgstoretest.Open {
	return func(t *testing.T, config *pgxpool.Config) pgstoretest.Store {
		t.Helper()
		b := open.store(t, config)
		return pgstoretest.Store{
			Store: b.Store, Schema: b.Schema,
			Exec:         func(ctx context.Context, tx any, sql string) error { return sqltest.Execute(sql)(ctx, tx) },
			ExecOnDriver: func(ctx context.Context, tx any, sql string) error { return b.OnDriver(sql)(ctx, tx) },
		}
	}
}
