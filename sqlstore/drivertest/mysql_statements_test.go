package drivertest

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
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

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
			m.fill(t, 0, 50)
			m.Exec(t, "set session transaction isolation level serializable")

			m.measure(t, 50, "no")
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
	m.fill(t, 0, 6000)
	config, err := mysql.ParseDSN(servers.Address(t, servers.MySQL))
	require.NoError(t, err)
	config.User, config.Passwd, config.DBName = m.Schema, m.Schema, m.Schema
	m.Exec(t, "create user {schema} identified by '{schema}'")
	defer m.Exec(t, "drop user {schema}")
	m.Exec(t, "grant select, insert, delete on {schema}.* to {schema}")
	m.Exec(t, "grant update on {schema}.idempotency_produced_message to {schema}")
	store, err := sqlstore.New(t.Context(), openDB(t, "mysql", config.FormatDSN(), 8), sqlstore.MySQL())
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
	m.insert(t, "idempotency_produced_message", "'shipping', concat('a', repeat('é', i)), 0, '', '{}', ''", 0, 502)
	keys := make([]idempotency.Key, 500)
	for i := range keys {
		keys[i] = idempotency.Key{SubscriberID: "shipping", EventID: "a" + strings.Repeat("é", i)}
	}
	before := m.reads()

	require.NoError(t, m.DeleteProduced(t.Context(), keys))

	require.Less(t, m.reads()-before, 10*len(keys))
	var left string
	require.NoError(t, m.others.QueryRowContext(t.Context(), "select group_concat(length(event_id) order by event_id) from idempotency_produced_message").Scan(&left))
	require.Equal(t, "1001,1003", left)
}
