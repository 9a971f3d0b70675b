// Package drivertest tests package sqlstore with drivers and ORMs that the library itself does not depend on.
package drivertest

import (
	"database/sql"
	"flag"
	"log"
	"os"
	"path/filepath"
	"testing"

	_ "github.com/lib/pq"
	_ "github.com/mattn/go-sqlite3"
	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"
	_ "modernc.org/sqlite"

	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
	"github.com/watermill-idempotency/idempotency/sqlstore"
	"github.com/watermill-idempotency/idempotency/storetest"
)

func TestMain(m *testing.M) {
	if address := os.Getenv(consumerVariable); address != "" {
		log.Fatal(consume(address))
	}
	// A fixed seed makes each run of a commit test the same programs. The command line overrides it.
	if err := flag.Set("rapid.seed", "1"); err != nil {
		log.Fatal(err)
	}
	// GORM never ends the goroutine of its cache of prepared statements.
	goleak.VerifyTestMain(m, goleak.IgnoreAnyFunction("gorm.io/gorm/internal/lru.NewLRU[...].func1"))
}

func openDB(t *testing.T, driver, source string, size int) *sql.DB {
	t.Helper()
	db, err := sql.Open(driver, source)
	require.NoError(t, err)
	db.SetMaxOpenConns(size)
	db.SetMaxIdleConns(size)
	t.Cleanup(func() { require.NoError(t, db.Close()) })
	return db
}

func openFile(t *testing.T, driver string) sqltest.Backend {
	t.Helper()
	return sqltest.Open(t, openDB(t, driver, "file:"+filepath.Join(t.TempDir(), "test.db"), 16), sqlstore.SQLite(), "")
}

func TestStore(t *testing.T) {
	t.Parallel()
	for name, open := range map[string]func(t *testing.T) sqltest.Backend{
		"modernc": func(t *testing.T) sqltest.Backend { return openFile(t, "sqlite") },
		"mattn":   func(t *testing.T) sqltest.Backend { return openFile(t, "sqlite3") },
		"pq": func(t *testing.T) sqltest.Backend {
			return sqltest.Open(t, openDB(t, "postgres", pgtest.URL(t), 16), sqlstore.PostgreSQL(), pgtest.Schema(t))
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			storetest.Run(t, func(t *testing.T) storetest.Backend {
				t.Helper()
				return open(t).ForStoretest()
			})
		})
	}
}
