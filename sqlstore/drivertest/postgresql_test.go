package drivertest

import (
	"context"
	"testing"

	"github.com/watermill-idempotency/idempotency/internal/testkit/pgstoretest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

func TestSettings(t *testing.T) {
	t.Parallel()
	for name, parameters := range map[string]string{"Text": "", "Binary": "&binary_parameters=yes"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			b := sqltest.Open(t, openDB(t, "postgres", pgtest.URL(t)+parameters, 1), sqlstore.PostgreSQL(), pgtest.Schema(t))
			pgstoretest.TestSettings(t, pgstoretest.Store{Store: b.Store, Schema: b.Schema, Exec: func(ctx context.Context, tx any, sql string) error {
				return sqltest.Execute(sql)(ctx, tx)
			}})
		})
	}
}
