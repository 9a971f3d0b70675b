// Package locale_test checks that the stores recognise errors by their codes, on a server that speaks German, and that they cope with
// a database in another encoding. The server needs the locale de_DE.UTF-8.
package locale_test

import (
	"context"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/leaktest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
	"github.com/watermill-idempotency/idempotency/postgres"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

func TestMain(m *testing.M) { leaktest.Main(m) }

func TestIgnoredErrorIsNamed(t *testing.T) {
	t.Parallel()
	type exec = func(ctx context.Context, tx any, sql string) error
	for name, open := range map[string]func(t *testing.T, config *pgxpool.Config) (idempotency.Store, exec){
		"postgres": func(t *testing.T, config *pgxpool.Config) (idempotency.Store, exec) {
			schema, pool := postgres.WithSchema(pgtest.Schema(t)), pgtest.Open(t, config)
			require.NoError(t, postgres.Migrate(t.Context(), pool, schema))
			store, err := postgres.New(t.Context(), pool, schema)
			require.NoError(t, err)
			return store, func(ctx context.Context, tx any, sql string) error {
				_, err := tx.(pgx.Tx).Exec(ctx, sql)
				return err
			}
		},
		"sqlstore": func(t *testing.T, config *pgxpool.Config) (idempotency.Store, exec) {
			schema, db := pgtest.Schema(t), stdlib.OpenDB(*config.ConnConfig)
			db.SetMaxOpenConns(1)
			t.Cleanup(func() { require.NoError(t, db.Close()) })
			return sqltest.Open(t, db, sqlstore.PostgreSQL(), schema).Store, func(ctx context.Context, tx any, sql string) error {
				return sqltest.Execute(sql)(ctx, tx)
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			config := pgtest.Config(t, 1)
			config.ConnConfig.RuntimeParams["lc_messages"] = "de_DE.UTF-8"
			store, execute := open(t, config)
			// Some builds have no translations.
			var text string
			require.NoError(t, pgtest.Pool(t, 1).QueryRow(t.Context(), `select case when setting like '%--enable-nls%'
				then 'Division durch Null' else 'division by zero' end from pg_config where name = 'CONFIGURE'`).Scan(&text))
			tx, _, err := store.Claim(t.Context(), idempotency.Claim{SubscriberID: "shipping", EventID: "1"})
			require.NoError(t, err)
			defer func() { _ = tx.Rollback(t.Context()) }()
			require.ErrorContains(t, execute(t.Context(), tx.Raw(), "select 1/0"), text, "is the locale de_DE.UTF-8 installed?")
			require.Error(t, execute(t.Context(), tx.Raw(), "select 1"))

			err = tx.Commit(t.Context(), nil)

			require.ErrorIs(t, err, idempotency.ErrRolledBack)
			require.ErrorContains(t, err, text)
			require.ErrorContains(t, err, "savepoint")
		})
	}
}
