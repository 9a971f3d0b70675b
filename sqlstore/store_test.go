package sqlstore_test

import (
	"database/sql"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/leaktest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
	"github.com/watermill-idempotency/idempotency/storetest"
)

func TestMain(m *testing.M) { leaktest.Main(m) }

// limit sets the size of a pool, and closes it with the test.
func limit(t *testing.T, db *sql.DB, size int) *sql.DB {
	t.Helper()
	db.SetMaxOpenConns(size)
	db.SetMaxIdleConns(size)
	t.Cleanup(func() { require.NoError(t, db.Close()) })
	return db
}

func open(t *testing.T, config *pgx.ConnConfig, size int) sqltest.Backend {
	t.Helper()
	return sqltest.Borrow(t, config.Database, func(string) *sql.DB { return limit(t, stdlib.OpenDB(*config), size) })
}

// TestStore runs on PostgreSQL with pgx. Package integration/stores has the other drivers and SQLite.
func TestStore(t *testing.T) { //nolint:tparallel // The reason is below.
	t.Parallel()
	for name, change := range map[string]func(c *pgx.ConnConfig){
		"Default":        func(*pgx.ConnConfig) {},
		"SimpleProtocol": func(c *pgx.ConnConfig) { c.DefaultQueryExecMode = pgx.QueryExecModeSimpleProtocol },
		"Serializable":   func(c *pgx.ConnConfig) { c.RuntimeParams["default_transaction_isolation"] = "serializable" },
	} {
		// The variants take turns, because a server allows only 100 connections by default.
		t.Run(name, func(t *testing.T) {
			storetest.Run(t, func(t *testing.T) storetest.Backend {
				t.Helper()
				config := pgtest.Config(t, 1).ConnConfig
				change(config)
				return open(t, config, 16).ForStoretest()
			})
		})
	}
}
