package stores

import (
	"errors"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/go-sql-driver/mysql"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/costtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/parkingtest"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

func TestCost(t *testing.T) {
	t.Parallel()
	// With sql_safe_updates, the server refuses some plans.
	const options = "multiStatements=true&sql_safe_updates=1"
	t.Run("Store", func(t *testing.T) {
		t.Parallel()
		meterMySQL(t, options).Grow(t)
	})
	t.Run("DelayedStats", func(t *testing.T) {
		t.Parallel()
		meterMySQL(t, options).DelayedStats(t)
	})
	t.Run("Outboxes", func(t *testing.T) {
		t.Parallel()
		meterMySQL(t, options).Outboxes(t)
	})
	t.Run("LongPurge", func(t *testing.T) {
		t.Parallel()
		meterMySQL(t, options).LongPurge(t)
	})
	t.Run("LongCallPurge", func(t *testing.T) {
		t.Parallel()
		meterMySQL(t, options).LongCallPurge(t, 20_000)
	})
	t.Run("NewHandler", func(t *testing.T) {
		t.Parallel()
		costtest.NewHandler(t, func(t *testing.T) *costtest.Meter { return meterMySQL(t, options) })
	})
	t.Run("History", func(t *testing.T) {
		t.Parallel()
		costtest.History(t, func(t *testing.T) *costtest.Meter { return meterMySQL(t, options) })
	})
	t.Run("Parking", func(t *testing.T) {
		t.Parallel()
		parkingtest.Cost(t, meterMySQL(t, options))
	})
}

// TestMySQLAddress executes each statement with options that services have in the address of their pool.
func TestMySQLAddress(t *testing.T) {
	t.Parallel()
	for _, options := range []string{
		"sql_safe_updates=1&sql_mode=%27TRADITIONAL,ONLY_FULL_GROUP_BY%27&time_zone=%27%2B13:00%27&columnsWithAlias=true&rejectReadOnly=true",
		"sql_mode=%27ANSI,NO_BACKSLASH_ESCAPES%27&time_zone=%27-08:00%27&parseTime=true&loc=Asia%2FTokyo&interpolateParams=true",
		"sql_mode=%27%27&charset=latin1&clientFoundRows=true&compress=true&auto_increment_increment=10&multiStatements=true",
	} {
		t.Run(options, func(t *testing.T) {
			t.Parallel()
			m := meterMySQL(t, options)
			m.Fill(t, 0, 50)
			m.Exec(t, "set session transaction isolation level serializable")

			m.Measure(t, 50, "no")
			activity, err := m.Activity(t.Context(), "shipping", 3*time.Hour, 3)

			require.NoError(t, err)
			require.Equal(t, []int64{0, 0, 50}, activity)
		})
	}
}

// TestMySQLPurgesAtOnce has several instances purge the same claims. Each skips the rows that another has locked. Their user may
// not update claims.
func TestMySQLPurgesAtOnce(t *testing.T) {
	t.Parallel()
	m := meterMySQL(t, "")
	m.Fill(t, 0, 6000)
	config, err := mysql.ParseDSN(servers.Address(t, servers.MySQL))
	require.NoError(t, err)
	config.User, config.Passwd, config.DBName = m.Schema, m.Schema, m.Schema
	m.Exec(t, "create user {schema} identified by '{schema}'")
	defer m.Exec(t, "drop user {schema}")
	m.Exec(t, "grant select, insert, delete on {schema}.* to {schema}")
	m.Exec(t, "grant update on {schema}.idempotency_produced_message to {schema}")
	store, err := sqltest.NewStore(t.Context(), dbtest.OpenDB(t, "mysql", config.FormatDSN(), 8), sqlstore.MySQL())
	require.NoError(t, err)
	var instances sync.WaitGroup
	var total atomic.Int64
	errs := make([]error, 4)

	for i := range errs {
		instances.Go(func() {
			deleted, err := store.Purge(t.Context(), "shipping", 0)
			errs[i] = err
			total.Add(deleted)
		})
	}
	instances.Wait()

	require.NoError(t, errors.Join(errs...))
	require.EqualValues(t, 5800, total.Load(), "events with unpublished messages stay")
}

// TestMySQLDeleteManyProduced deletes a full batch. The server gives all keys of the list one type, which must neither cut nor pad them.
func TestMySQLDeleteManyProduced(t *testing.T) {
	t.Parallel()
	m := meterMySQL(t, "sql_safe_updates=1")
	m.Insert(t, "idempotency_produced_message", "'shipping', concat('a', repeat('é', i)), 0, '', '{}', ''", 0, 502)
	keys := make([]idempotency.Key, 500)
	for i := range keys {
		keys[i] = idempotency.Key{SubscriberID: "shipping", EventID: "a" + strings.Repeat("é", i)}
	}
	before := m.Reads()

	require.NoError(t, m.DeleteProduced(t.Context(), keys))

	require.Less(t, m.Reads()-before, 10*len(keys))
	var left string
	require.NoError(t, m.Others.QueryRowContext(t.Context(), "select group_concat(length(event_id) order by event_id) from idempotency_produced_message").Scan(&left))
	require.Equal(t, "1001,1003", left)
}

// meterMySQL takes options of the driver. Its address names no database, so a statement fails if it needs one.
func meterMySQL(t *testing.T, options string) *costtest.Meter {
	t.Helper()
	config := dbtest.MySQLConfig(t, "innodb_lock_wait_timeout=1&"+options).Clone()
	schema := config.DBName
	m := &costtest.Meter{
		Dialect: tables.MySQL{}, Ago: "utc_timestamp(6) - interval i second", Analyze: "analyze table ",
		Others: dbtest.OpenDB(t, "mysql", config.FormatDSN(), 2),
	}
	m.Reads = func() (total int) {
		rows, err := m.Pool.QueryContext(t.Context(), "show session status where variable_name rlike '^Handler_(read|icp_attempts)'")
		require.NoError(t, err)
		defer func() { _ = rows.Close() }()
		for rows.Next() {
			var n int
			require.NoError(t, rows.Scan(new(string), &n))
			total += n
		}
		require.NoError(t, rows.Err())
		return total
	}
	config.DBName = ""
	connector, err := mysql.NewConnector(config)
	require.NoError(t, err)
	m.Open(t, sqlstore.MySQL(), schema, connector)
	for _, table := range costtest.Tables {
		m.Exec(t, "alter table {schema}."+table+" stats_auto_recalc = 0")
	}
	return m
}
