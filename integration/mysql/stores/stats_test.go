package stores

import (
	"context"
	"database/sql/driver"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/go-sql-driver/mysql"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/costtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/rewritetest"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// steadyAge is SQL for the age of claim i in seconds.
const steadyAge = "40000 - i"

func TestMySQLStatsReadFewClaims(t *testing.T) {
	t.Parallel()
	const nightlyAge = "(20 - i div 2000) * 86400 - i / 100"

	for name, traffic := range map[string]struct {
		age       string
		claims    []int
		tolerance float64
	}{
		"Small":                {steadyAge, []int{1, 60, 999}, 0},
		"JustOverTheLimit":     {steadyAge, []int{1100, 1100, 1100, 1100, 1100}, 0.05},
		"Steady":               {steadyAge, []int{10, 2500, 5000, 12_000, 20_000}, 0.05},
		"Bursts":               {nightlyAge, []int{6000, 8000, 36_000}, 0.35},
		"BurstsOfOneHandler":   {nightlyAge, []int{30_000}, 0.1},
		"BurstsOfTwoHandlers":  {nightlyAge, []int{16_000, 40_000}, 0.35},
		"BurstInSteadyTraffic": {"if(i < 10000, 40000 - i, 34000)", []int{30_000}, 0.1},
		"AllAtOnce":            {"0", []int{20_000}, 0.1},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			m := meterMySQL(t, "sql_safe_updates=1")
			insertClaims(t, m, traffic.age, traffic.claims...)

			stats := readStatsCheaply(t, m)

			require.Len(t, stats, len(traffic.claims))
			for i, claims := range traffic.claims {
				require.InEpsilon(t, claims, stats[i].Claims, traffic.tolerance, "%v", stats)
			}
		})
	}
}

// A backup's snapshot keeps the purged claims in the index.
func TestMySQLStatsFollowAPurge(t *testing.T) {
	t.Parallel()
	m := meterMySQL(t, "")
	insertClaims(t, m, "if(i < 6000, 200000, 20000) - i", 6100, 9000, 30_000)
	readStatsCheaply(t, m)

	backup, err := m.Others.BeginTx(t.Context(), nil)
	require.NoError(t, err)
	defer func() { require.NoError(t, backup.Rollback()) }()
	require.NoError(t, backup.QueryRowContext(t.Context(), "select 1 from idempotency_claim limit 1").Scan(new(int)))

	require.NoError(t, dbtest.ErrorOf(m.Purge(t.Context(), "handler-0", 24*time.Hour)))
	require.NoError(t, dbtest.ErrorOf(m.Purge(t.Context(), "handler-1", 24*time.Hour)))
	stats := readStatsCheaply(t, m)

	require.EqualValues(t, 100, stats[0].Claims)
	require.InEpsilon(t, 3000, stats[1].Claims, 0.05)
}

func TestMySQLStatsOfManyHandlers(t *testing.T) {
	t.Parallel()
	m := meterMySQL(t, "")
	m.Insert(t, claimColumns, "concat('$1''?', lpad(i % 300, 3, '0')), i, '', "+m.Ago, 0, 899)
	m.Sent = nil

	stats, err := m.Stats(t.Context())

	require.NoError(t, err)
	require.Len(t, m.Sent, 5, "one statement lists the handlers, two explain and two count")
	require.Len(t, stats, 300)
	require.EqualValues(t, 3, stats[298].Claims)
	require.EqualValues(t, 2, stats[299].Claims)
}

func TestMySQLStatsWithoutExplain(t *testing.T) {
	t.Parallel()
	config := dbtest.MySQLConfig(t, "")
	connector, err := mysql.NewConnector(config)
	require.NoError(t, err)

	m := new(costtest.Meter)
	m.Open(t, sqlstore.MySQL(), config.DBName, rewritetest.Wrap(connector, func(conn driver.Conn) driver.Conn {
		return noExplainConn{conn.(queryConn)}
	}))
	insertClaims(t, m, steadyAge, 10, 5000)

	stats, err := m.Stats(t.Context())

	require.NoError(t, err)
	require.EqualValues(t, 10, stats[0].Claims)
	require.InEpsilon(t, 5000, stats[1].Claims, 0.05)
}

type queryConn interface {
	driver.Conn
	driver.ConnBeginTx
	driver.ExecerContext
	driver.QueryerContext
}

// noExplainConn stands in for a proxy that doesn't support EXPLAIN.
type noExplainConn struct{ queryConn }

func (c noExplainConn) QueryContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Rows, error) {
	if strings.HasPrefix(query, "explain") {
		return nil, errors.ErrUnsupported
	}
	return c.queryConn.QueryContext(ctx, query, args)
}

const claimColumns = "idempotency_claim (subscriber_id, event_id, topic, claimed_at)"

// insertClaims inserts the given numbers of claims for handler-0, handler-1 and so on.
func insertClaims(t *testing.T, m *costtest.Meter, age string, counts ...int) {
	t.Helper()

	for handler, count := range counts {
		const values = "'handler-%d', lpad(i, 36, '0'), '', utc_timestamp(6) - interval (%s) second"

		// The rows are inserted in order, because that determines how full the index's pages are.
		m.Exec(t, fmt.Sprintf(`insert into {schema}.`+claimColumns+`
			with recursive n (i) as (select 0 union all select i + 1 from n where i < 199)
			select `+values+` from (select a.i * 200 + b.i as i from n a, n b) numbers where i < %d order by i`,
			handler, age, count))
	}

	// The meter turns off automatic statistics. With those of an empty table, MariaDB may read every
	// claim just to list the handlers. Sampling all pages makes the statistics the same in each run.
	m.Exec(t, "alter table {schema}.idempotency_claim stats_sample_pages = 10000")
	m.Exec(t, "analyze table {schema}.idempotency_claim")
}

// readStatsCheaply fails the test if Stats reads over 1,000 index entries for each handler.
func readStatsCheaply(t *testing.T, m *costtest.Meter) []idempotency.SubscriberStats {
	t.Helper()

	entriesRead := func() (total int) {
		for _, counter := range []string{"Handler_read_next", "Handler_read_prev"} {
			var entries int
			row := m.Pool.QueryRowContext(t.Context(), "show session status like '"+counter+"'")
			require.NoError(t, row.Scan(new(string), &entries))
			total += entries
		}
		return total
	}

	before := entriesRead()
	stats, err := m.Stats(t.Context())
	require.NoError(t, err)

	require.LessOrEqual(t, entriesRead()-before, 1000*len(stats))
	return stats
}
