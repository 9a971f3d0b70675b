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
	pgstoretest.Run(t, func(t *testing.T, config *pgxpool.Config) pgstoretest.Store {
		t.Helper()
		b := open(t, config.ConnConfig, int(config.MaxConns))
		return pgstoretest.Store{Store: b.Store, Schema: b.Schema, Exec: func(ctx context.Context, tx any, sql string) error {
			return sqltest.Execute(sql)(ctx, tx)
		}}
	})
}
