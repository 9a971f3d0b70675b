package stores

import (
	"context"
	"database/sql"
	"errors"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/postgres"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

func TestLinesOfTheStartReachTheGivenLogger(t *testing.T) {
	t.Parallel()
	for name, start := range map[string]func(ctx context.Context, pool *pgxpool.Pool, db *sql.DB, l watermill.LoggerAdapter) error{
		"postgres": func(ctx context.Context, pool *pgxpool.Pool, _ *sql.DB, l watermill.LoggerAdapter) error {
			return dbtest.ErrorOf(postgres.Open(ctx, pool, postgres.WithLogger(l)))
		},
		"sqlstore": func(ctx context.Context, _ *pgxpool.Pool, db *sql.DB, l watermill.LoggerAdapter) error {
			return dbtest.ErrorOf(sqlstore.Open(ctx, db, sqlstore.PostgreSQL(), sqlstore.WithLogger(l)))
		},
		"outbox": func(ctx context.Context, _ *pgxpool.Pool, db *sql.DB, l watermill.LoggerAdapter) error {
			return errors.Join(outbox.Migrate(ctx, db, outbox.WithLogger(l)), dbtest.ErrorOf(outbox.New(ctx, db, outbox.WithLogger(l))))
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			global, own, old := logtest.Default(), &logtest.Log{}, pgtest.Schema(t)
			startWith := func(searchPath string, l watermill.LoggerAdapter) {
				config := pgtest.Config(t, 2)
				config.ConnConfig.RuntimeParams["search_path"] = searchPath
				pool := pgtest.Open(t, config)
				db := stdlib.OpenDBFromPool(pool)
				require.NoError(t, errors.Join(start(t.Context(), pool, db, l), db.Close()))
				pool.Close()
			}
			startWith(old, nil)

			startWith(pgtest.Schema(t)+","+old, own.Logger())
			startWith("missing,"+old, own.Logger())
			require.Len(t, own.With("level=INFO", "a new table will hide", "hidden="+old), 1)
			require.Len(t, own.With("level=INFO", "tenants may share it", "skipped=missing"), 1)
			require.Empty(t, global.With(old))

			startWith("missing,"+old, nil)
			require.Len(t, global.With("level=WARN", old), 1)
		})
	}
}
