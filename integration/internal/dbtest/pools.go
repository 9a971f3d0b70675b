package dbtest

import (
	"context"
	"crypto/rand"
	"database/sql"
	"strings"
	"testing"

	"github.com/go-sql-driver/mysql"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// OpenDB returns a pool of that size, which is closed with the test.
func OpenDB(t *testing.T, driver, source string, size int) *sql.DB {
	t.Helper()
	db, err := sql.Open(driver, source)
	require.NoError(t, err)
	db.SetMaxOpenConns(size)
	db.SetMaxIdleConns(size)
	t.Cleanup(func() { require.NoError(t, db.Close()) })
	return db
}

// MySQLConfig makes an empty database and returns its address, with these options of the driver.
func MySQLConfig(t *testing.T, options string) *mysql.Config {
	t.Helper()
	config, admin := createMySQLDatabase(t, options)
	t.Cleanup(func() { requireOutboxesHidden(t, admin, config.DBName) })
	return config
}

// requireOutboxesHidden fails a test whose database has an outbox but no claims table. Every store
// on the server lists such an outbox, so an old message in it would now and then show up as a
// problem in another test's status.
func requireOutboxesHidden(t *testing.T, admin *sql.DB, database string) {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.WithoutCancel(t.Context()), await.Patience)
	defer cancel()

	const query = `select count(case when table_name like 'idempotency%outbox' then 1 end),
			count(case when table_name = 'idempotency_claim' then 1 end)
		from information_schema.tables where table_schema = ? limit 1`
	var outboxes, claimTables int
	require.NoError(t, admin.QueryRowContext(ctx, query, database).Scan(&outboxes, &claimTables))

	require.False(t, outboxes > 0 && claimTables == 0,
		"other tests can see this test's outbox; call outboxtest.Hide, or use Driver.Apart if a store has to find it")
}

func createMySQLDatabase(t *testing.T, options string) (config *mysql.Config, admin *sql.DB) {
	t.Helper()
	config, err := mysql.ParseDSN(servers.Address(t, servers.MySQL) + "?" + options)
	require.NoError(t, err)
	admin = OpenDB(t, "mysql", config.FormatDSN(), 1)
	config.DBName = "test_" + strings.ToLower(rand.Text())
	_, err = admin.ExecContext(t.Context(), "create database "+config.DBName)
	require.NoError(t, err)
	t.Cleanup(func() {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(t.Context()), await.Patience)
		defer cancel()
		_, err := admin.ExecContext(ctx, "drop database "+config.DBName)
		require.NoError(t, err)
	})
	return config, admin
}

// OpenMySQL opens a store in a new database, with these options of the driver.
func OpenMySQL(t *testing.T, options string) sqltest.Backend {
	t.Helper()
	config := MySQLConfig(t, options)
	return sqltest.Open(t, OpenDB(t, "mysql", config.FormatDSN(), 16), sqlstore.MySQL(), config.DBName)
}

// ExecuteAll executes statements. It also works during the cleanup of the test.
func ExecuteAll(t *testing.T, db *sql.DB, statements ...string) {
	t.Helper()
	for _, statement := range statements {
		_, err := db.ExecContext(context.WithoutCancel(t.Context()), statement)
		require.NoError(t, err)
	}
}

// SelectInt returns the number that a query selects.
func SelectInt(t *testing.T, db *sql.DB, query string) (n int) {
	t.Helper()
	require.NoError(t, db.QueryRowContext(t.Context(), query).Scan(&n))
	return n
}

// ErrorOf drops the first of two results.
func ErrorOf[T any](_ T, err error) error { return err }

// PostgreSQLAddress adds parameters to the address of the server, which may have none.
func PostgreSQLAddress(t *testing.T, parameters string) string {
	t.Helper()
	url := pgtest.URL(t)
	if strings.Contains(url, "?") {
		return url + "&" + parameters
	}
	return url + "?" + parameters
}
