package drivertest

import (
	"database/sql"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// TestRun proves a handler with each driver, because package idempotencytest stands between the service and its driver.
func TestRun(t *testing.T) {
	t.Parallel()
	prove := func(t *testing.T, server, driver string, dialect sqlstore.Dialect) {
		t.Helper()
		idempotencytest.Run(t, server, func(s *idempotencytest.Service) *message.Router {
			if s.Driver != "" {
				driver = s.Driver
			}
			db, err := sql.Open(driver, s.DSN)
			require.NoError(s, err)
			s.Cleanup(func() { require.NoError(s, db.Close()) })
			require.NoError(s, sqlstore.Migrate(s.Context(), db, dialect))
			_, err = db.ExecContext(s.Context(), "create table if not exists label (order_id text, kind text)")
			require.NoError(s, err)
			store, err := sqlstore.New(s.Context(), db, dialect)
			require.NoError(s, err)
			s.Cleanup(func() { require.NoError(s, store.DB().Close()) })
			return s.Handle(store, func(msg *message.Message) error {
				if _, err := store.DB().ExecContext(msg.Context(), "insert into label (order_id) values ($1)", string(msg.Payload)); err != nil {
					return err
				}
				_, err := store.DB().ExecContext(msg.Context(), "update label set kind = 'box'")
				return err
			})
		}, message.NewMessage("1", []byte("O-104")))
	}

	onSQLite(t, func(t *testing.T, driver string) { prove(t, driver, "", sqlstore.SQLite()) })
	t.Run("lib/pq", func(t *testing.T) {
		t.Parallel()
		prove(t, pgtest.URL(t), "postgres", sqlstore.PostgreSQL())
	})
}
