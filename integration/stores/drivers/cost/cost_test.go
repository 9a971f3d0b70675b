// Package cost counts the rows that statements read on PostgreSQL and SQLite. Plans differ between versions, so it should also run on
// the newest PostgreSQL. The server needs the module auto_explain.
package cost

import (
	"database/sql/driver"
	"encoding/json"
	"path/filepath"
	"strings"
	"testing"

	"github.com/lib/pq"
	_ "github.com/mattn/go-sqlite3"
	"github.com/stretchr/testify/require"
	"modernc.org/sqlite"

	"github.com/watermill-idempotency/idempotency/integration/internal/costtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/parkingtest"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/testkit/leaktest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/rewritetest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

func TestMain(m *testing.M) { leaktest.Main(m) }

func TestCost(t *testing.T) {
	t.Parallel()
	t.Run("PostgreSQL", func(t *testing.T) {
		t.Parallel()
		meterPostgreSQL(t).Grow(t)
	})
	t.Run("PostgreSQLDelayedStats", func(t *testing.T) {
		t.Parallel()
		meterPostgreSQL(t).DelayedStats(t)
	})
	t.Run("PostgreSQLOutboxes", func(t *testing.T) {
		t.Parallel()
		meterPostgreSQL(t).Outboxes(t)
	})
	t.Run("PostgreSQLLongPurge", func(t *testing.T) {
		t.Parallel()
		meterPostgreSQL(t).LongPurge(t)
	})
	t.Run("PostgreSQLLongCallPurge", func(t *testing.T) {
		t.Parallel()
		meterPostgreSQL(t).LongCallPurge(t, 20_000)
	})
	t.Run("SQLiteLongCallPurge", func(t *testing.T) {
		t.Parallel()
		meterSQLite(t).LongCallPurge(t, 20_000)
	})
	t.Run("SQLite", func(t *testing.T) {
		t.Parallel()
		meterSQLite(t).Grow(t)
	})
	t.Run("SQLiteDelayedStats", func(t *testing.T) {
		t.Parallel()
		meterSQLite(t).DelayedStats(t)
	})
	t.Run("SQLiteOutboxes", func(t *testing.T) {
		t.Parallel()
		meterSQLite(t).Outboxes(t)
	})
}

func TestCostOfParking(t *testing.T) {
	t.Parallel()
	t.Run("PostgreSQL", func(t *testing.T) {
		t.Parallel()
		m := meterPostgreSQL(t)
		m.Exec(t, "set auto_explain.log_nested_statements = on")
		parkingtest.Cost(t, m)
	})
	t.Run("SQLite", func(t *testing.T) {
		t.Parallel()
		parkingtest.Cost(t, meterSQLite(t))
	})
}

// The planner's guess for Stats depends on the size of the catalog, so TestCost meets its threshold only by chance.
func TestStatsAreNeverCompiled(t *testing.T) {
	t.Parallel()
	m := meterPostgreSQL(t)
	m.Exec(t, "set jit_above_cost = 0")

	_, err := m.Stats(t.Context())

	require.NoError(t, err)
}

// Whether a purge meets the threshold depends on the statistics and on the version of the server.
func TestPurgeIsNeverCompiled(t *testing.T) {
	t.Parallel()
	m := meterPostgreSQL(t)
	m.Fill(t, 0, 10)
	m.Exec(t, "set jit_above_cost = 0")

	_, err := m.Purge(t.Context(), "shipping", 0)

	require.NoError(t, err)
}

// meterPostgreSQL has the server send the plan of each statement that it has executed.
func meterPostgreSQL(t *testing.T) *costtest.Meter {
	t.Helper()
	url, total := pgtest.URL(t), 0.0
	m := &costtest.Meter{Dialect: tables.PostgreSQL{}, Ago: "now() - i * interval '1 second'", Analyze: "analyze ", Others: dbtest.OpenDB(t, "postgres", url, 2)}
	m.Reads = func() int { return int(total) }
	connector, err := pq.NewConnector(url)
	require.NoError(t, err)
	m.Open(t, sqlstore.PostgreSQL(), pgtest.Schema(t), pq.ConnectorWithNoticeHandler(connector, func(notice *pq.Error) {
		if _, text, ok := strings.Cut(notice.Message, "plan:"); ok {
			var explained struct {
				Text string `json:"Query Text"`
				Plan planNode
				JIT  any
			}
			if err := json.Unmarshal([]byte(text), &explained); err != nil {
				t.Error(err)
			}
			if explained.JIT != nil {
				t.Error("the server compiles", explained.Text)
			}
			total += explained.Plan.reads()
		}
	}))
	for _, table := range costtest.Tables {
		m.Exec(t, "alter table {schema}."+table+" set (autovacuum_enabled = off)")
	}
	m.Exec(t, `load 'auto_explain'; set auto_explain.log_min_duration = 0; set auto_explain.log_analyze = on; set auto_explain.log_timing = off;
		set auto_explain.log_format = json; set auto_explain.log_level = notice; set jit = on; set lock_timeout = '5s'`)
	return m
}

type planNode struct {
	Table   string  `json:"Relation Name"`
	Rows    float64 `json:"Actual Rows"`
	Removed float64 `json:"Rows Removed by Filter"`
	Loops   float64 `json:"Actual Loops"`
	Plans   []planNode
}

func (n planNode) reads() (rows float64) {
	if strings.HasPrefix(n.Table, "idempotency_") {
		rows = max(1, n.Rows+n.Removed) * n.Loops
	}
	for _, child := range n.Plans {
		rows += child.reads()
	}
	return rows
}

// meterSQLite counts pages, because drivers do not count rows. The pages are so small that each holds only a few rows.
func meterSQLite(t *testing.T) *costtest.Meter {
	t.Helper()
	m := &costtest.Meter{Dialect: tables.SQLite{}, Ago: "strftime('%Y-%m-%dT%H:%M:%fZ', 'now', -i || ' seconds')", Analyze: "analyze "}
	file := "file:" + filepath.Join(t.TempDir(), "test.db") + "?_pragma=page_size(512)"
	var conn driver.Conn
	m.Reads = func() (total int) {
		for _, counter := range []sqlite.DBStatusOp{sqlite.DBStatusCacheHit, sqlite.DBStatusCacheMiss} {
			n, _, err := conn.(sqlite.DBStatus).Status(counter, false)
			require.NoError(t, err)
			total += n
		}
		return total
	}
	connector := rewritetest.ConnectorFor(new(sqlite.Driver), file)
	m.Open(t, sqlstore.SQLite(), "", rewritetest.Wrap(connector, func(opened driver.Conn) driver.Conn {
		conn = opened
		return conn
	}))
	// Under the race detector, the driver in C is many times faster. Two copies of SQLite in one process must not share an open file.
	m.Load = func(t *testing.T, statement string) {
		t.Helper()
		m.Pool.SetMaxIdleConns(0)
		loader := sqltest.Backend{Pool: dbtest.OpenDB(t, "sqlite3", file, 1), Schema: m.Schema}
		loader.Exec(t, statement)
		require.NoError(t, loader.Pool.Close())
		m.Pool.SetMaxIdleConns(1)
		require.NoError(t, m.Pool.PingContext(t.Context()))
	}
	return m
}
