// Package dbtest runs scenarios with several drivers, and gives each scenario an empty database. The test imports the drivers of
// PostgreSQL and SQLite, so that it compiles only those that it uses.
package dbtest

import (
	"database/sql"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/go-sql-driver/mysql"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// Driver is a way to connect to a database.
type Driver struct {
	// Name has the database and the driver, as in "PostgreSQL-pgx".
	Name string
	// SQLName is the driver's name in database/sql.
	SQLName string
	Dialect sqlstore.Dialect

	options string
}

// These drivers are tested. Mattn and Ncruces cannot be in one program, because they register the same name.
var (
	PGX        = Driver{"PostgreSQL-pgx", "pgx", sqlstore.PostgreSQL(), ""}
	PQ         = Driver{"PostgreSQL-pq", "postgres", sqlstore.PostgreSQL(), ""}
	Bun        = Driver{"PostgreSQL-bun", "pg", sqlstore.PostgreSQL(), ""}
	MySQL      = Driver{"MySQL-default", "mysql", sqlstore.MySQL(), ""}
	MySQLMulti = Driver{"MySQL-multi", "mysql", sqlstore.MySQL(), "multiStatements=true&interpolateParams=true&parseTime=true"}
	Modernc    = Driver{"SQLite-modernc", "sqlite", sqlstore.SQLite(), ""}
	Mattn      = Driver{"SQLite-mattn", "sqlite3", sqlstore.SQLite(), ""}
	Ncruces    = Driver{"SQLite-ncruces", "sqlite3", sqlstore.SQLite(), ""}
)

// PGXPool stands for the store of package postgres, in the scenarios that run with both stores.
var PGXPool = Driver{"PostgreSQL-pgxpool", "pgx", sqlstore.PostgreSQL(), ""}

// Is reports whether the driver's name contains one of the words.
func (d Driver) Is(words string) bool { return containsAny(d.Name, words) }

// Empty returns a pool of that size on an empty schema, which statements need not name. On SQLite, the schema is "".
func (d Driver) Empty(t *testing.T, size int) (db *sql.DB, schema string) {
	t.Helper()
	source, schema := d.EmptySource(t)
	return OpenDB(t, d.SQLName, source, size), schema
}

// Apart is like [Driver.Empty], for an outbox that a store has to find outside its own schema. The
// stores of other tests find it too, so don't lock it or give it an old or overdue message.
func (d Driver) Apart(t *testing.T) (db *sql.DB, schema string) {
	t.Helper()
	if d.Dialect != sqlstore.MySQL() {
		return d.Empty(t, 1)
	}

	config, _ := createMySQLDatabase(t, d.options)
	return OpenDB(t, d.SQLName, config.FormatDSN(), 1), config.DBName
}

// EmptySource is like [Driver.Empty], but returns a connection string.
func (d Driver) EmptySource(t *testing.T) (source, schema string) {
	t.Helper()
	switch d.Dialect {
	case sqlstore.PostgreSQL():
		schema = pgtest.Schema(t)
		return PostgreSQLAddress(t, "search_path="+schema), schema
	case sqlstore.MySQL():
		config := MySQLConfig(t, d.options)
		return config.FormatDSN(), config.DBName
	}
	return "file:" + filepath.Join(t.TempDir(), "test.db") + "?" + d.options, ""
}

// Open opens a store without rows. On PostgreSQL, earlier tests may have used its schema.
func (d Driver) Open(t *testing.T) Subject {
	t.Helper()
	return d.OpenSmall(t, 16)
}

// OpenSmall is [Driver.Open] with a pool of that size.
func (d Driver) OpenSmall(t *testing.T, size int) Subject {
	t.Helper()
	if d.Is("PostgreSQL") {
		open := func(schema string) *sql.DB {
			return OpenDB(t, d.SQLName, PostgreSQLAddress(t, "search_path="+schema), size)
		}
		return Subject{sqltest.Borrow(t, d.SQLName, open), d.Name}
	}
	db, schema := d.Empty(t, size)
	s := Subject{sqltest.Open(t, db, d.Dialect, schema), d.Name}
	t.Cleanup(func() { require.NoError(t, s.DB().Close()) })
	return s
}

// OpenWithoutLevel is like [Driver.OpenSmall], but the store has no WithIsolation. On MySQL, the pool
// therefore uses Read Committed.
func (d Driver) OpenWithoutLevel(t *testing.T, size int) Subject {
	t.Helper()
	if d.Dialect != sqlstore.MySQL() {
		return d.OpenSmall(t, size)
	}

	d.options = strings.TrimPrefix(d.options+"&"+ReadCommittedOption(t), "&")
	s := d.OpenSmall(t, size)
	store, err := sqlstore.New(t.Context(), s.Pool, d.Dialect)
	require.NoError(t, err)
	s.Store = store
	t.Cleanup(func() { require.NoError(t, store.DB().Close()) })
	return s
}

// ReadCommittedOption returns the parameter that puts a MySQL connection string at Read Committed.
// Its name depends on the server's version.
func ReadCommittedOption(t *testing.T) string {
	t.Helper()
	const query = "show variables where variable_name in ('transaction_isolation', 'tx_isolation')"

	var name, level string
	db := OpenDB(t, "mysql", servers.Address(t, servers.MySQL), 1)
	require.NoError(t, db.QueryRowContext(t.Context(), query).Scan(&name, &level))
	return name + "=%27READ-COMMITTED%27"
}

// Simulate runs a test on a simulated clock, which stands still while the database works. The database's own clock is real.
func (d Driver) Simulate(t *testing.T, test func(t *testing.T)) {
	t.Helper()
	if d.Is("PostgreSQL") {
		pgtest.Simulate(t, test)
		return
	}
	if d.Is("SQLite") {
		synctest.Test(t, test)
		return
	}
	// The resolver makes global channels at its first use, and those must not belong to one simulation.
	config, err := mysql.ParseDSN(servers.Address(t, servers.MySQL))
	require.NoError(t, err)
	host, _, _ := net.SplitHostPort(config.Addr)
	_, _ = net.DefaultResolver.LookupHost(t.Context(), host)
	synctest.Test(t, test)
}

// Drivers are those that the tests of one folder use.
type Drivers []Driver

// Scenarios are tests by their names.
type Scenarios map[string]func(t *testing.T, d Driver)

// Only returns the drivers whose names contain one of the words.
func (all Drivers) Only(words string) Drivers {
	return slices.DeleteFunc(slices.Clone(all), func(d Driver) bool { return !d.Is(words) })
}

// WithWAL returns drivers that open SQLite as the manual says, with write-ahead logging and a busy timeout. A test needs that to
// write beside a background job.
func (all Drivers) WithWAL() Drivers {
	all = slices.Clone(all)
	for i, d := range all {
		if d.Is("SQLite") {
			// Mattn reads only the last option, and has a timeout by default.
			all[i].options = "_pragma=busy_timeout(60000)&_pragma=journal_mode(WAL)&_journal=WAL"
		}
	}
	return all
}

// AllDriversVariable is the environment variable that makes [Drivers.Run] use every driver.
const AllDriversVariable = "IDEMPOTENCY_TEST_ALL_DRIVERS"

// Run runs each scenario once per store and dialect, in parallel subtests such as
// "Invariants/PostgreSQL-pgx". It uses the first driver that fits, and skips the others unless
// [AllDriversVariable] is set.
func (all Drivers) Run(t *testing.T, scenarios Scenarios) {
	t.Helper()

	for i, d := range all {
		isRepeat := slices.ContainsFunc(all[:i], d.hasSameStoreAndDialect)
		for name, scenario := range scenarios {
			t.Run(name+"/"+d.Name, func(t *testing.T) {
				if isRepeat {
					SkipRepeat(t)
				}

				t.Parallel()
				scenario(t, d)
			})
		}
	}
}

// RunEach is like [Drivers.Run], but never skips a driver. Use it for scenarios that are about the
// differences between drivers.
func (all Drivers) RunEach(t *testing.T, scenarios Scenarios) {
	t.Helper()

	for _, d := range all {
		Drivers{d}.Run(t, scenarios)
	}
}

// SkipRepeat skips a test that also runs with another driver, unless [AllDriversVariable] is set.
func SkipRepeat(t *testing.T) {
	t.Helper()

	if os.Getenv(AllDriversVariable) == "" {
		t.Skipf("another driver runs this scenario; set %s=1 to repeat it", AllDriversVariable)
	}
}

func (d Driver) hasSameStoreAndDialect(other Driver) bool {
	return d.Dialect == other.Dialect && (d == PGXPool) == (other == PGXPool)
}

func containsAny(name, words string) bool {
	return slices.ContainsFunc(strings.Split(words, " "), func(word string) bool { return strings.Contains(name, word) })
}
