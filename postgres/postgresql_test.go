package postgres_test

import (
	"context"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/watermill-idempotency/idempotency/internal/testkit/pgstoretest"
)

func TestPostgreSQL(t *testing.T) {
	t.Parallel()
	pgstoretest.Run(t, func(t *testing.T, config *pgxpool.Config) pgstoretest.Store {
		t.Helper()
		b := open(t, config)
		return pgstoretest.Store{
			Store: b.Store, Schema: b.schema,
			Exec: func(ctx context.Context, tx any, sql string) error {
				_, err := tx.(pgx.Tx).Exec(ctx, sql)
				return err
			},
			ExecOnDriver: func(ctx context.Context, tx any, sql string) error { return onDriver(sql)(ctx, tx) },
		}
	})
}
