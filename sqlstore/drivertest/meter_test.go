package drivertest

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"encoding/json"
	"path/filepath"
	"strings"
	"testing"

	"github.com/go-sql-driver/mysql"
	"github.com/lib/pq"
	"github.com/stretchr/testify/require"
	"modernc.org/sqlite"

	"github.com/watermill-idempotency/idempotency/internal/database/stores"
	"github.com/watermill-idempotency/idempotency/internal/database/tables"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// meter is a store with one connection, whose work the database counts. A statement that waits for a lock fails.
type meter struct {
	sqltest.Backend
	dialect tables.Dialect
	config  tables.Config
	parts   stores.Parts
	others  *sql.DB                              // for other sessions; nil if one transaction writes at a time
	reads   func() int                           // returns how many rows the connection has read so far
	load    func(t *testing.T, statement string) // executes a statement that prepares the tables
	sent    []string

	// These texts are SQL. The first is the time i seconds ago, and the second renews the statistics of a table.
	ago, analyze string
}

var meteredTables = []string{"idempotency_claim", "idempotency_produced_message", "idempotency_call", "idempotency_failure"}

// meterPostgreSQL has the server send the plan of each statement that it has executed.
func meterPostgreSQL(t *testing.T, variable string) *meter {
	t.Helper()
	url, total := servers.Address(t, servers.Server(variable)), 0.0
	m := &meter{dialect: tables.PostgreSQL{}, ago: "now() - i * interval '1 second'", analyze: "analyze ", others: openDB(t, "postgres", url, 2)}
	m.reads = func() int { return int(total) }
	connector, err := pq.NewConnector(url)
	require.NoError(t, err)
	m.open(t, sqlstore.PostgreSQL(), pgtest.SchemaAt(t, url), pq.ConnectorWithNoticeHandler(connector, func(notice *pq.Error) {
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
	}).Connect)
	for _, table := range meteredTables {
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

// meterMySQL takes options of the driver. Its address names no database, so a statement fails if it needs one.
func meterMySQL(t *testing.T, options string) *meter {
	t.Helper()
	config := mySQL(t, "innodb_lock_wait_timeout=1&"+options).Clone()
	schema := config.DBName
	m := &meter{
		dialect: tables.MySQL{}, ago: "utc_timestamp(6) - interval i second", analyze: "analyze table ",
		others: openDB(t, "mysql", config.FormatDSN(), 2),
	}
	m.reads = func() (total int) {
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
	m.open(t, sqlstore.MySQL(), schema, connector.Connect)
	for _, table := range meteredTables {
		m.Exec(t, "alter table {schema}."+table+" stats_auto_recalc = 0")
	}
	return m
}

// meterSQLite counts pages, because drivers do not count rows. The pages are so small that each holds only a few rows.
func meterSQLite(t *testing.T) *meter {
	t.Helper()
	m := &meter{dialect: tables.SQLite{}, ago: "strftime('%Y-%m-%dT%H:%M:%fZ', 'now', -i || ' seconds')", analyze: "analyze "}
	file := "file:" + filepath.Join(t.TempDir(), "test.db") + "?_pragma=page_size(512)"
	var conn driver.Conn
	m.reads = func() (total int) {
		for _, counter := range []sqlite.DBStatusOp{sqlite.DBStatusCacheHit, sqlite.DBStatusCacheMiss} {
			n, _, err := conn.(sqlite.DBStatus).Status(counter, false)
			require.NoError(t, err)
			total += n
		}
		return total
	}
	m.open(t, sqlstore.SQLite(), "", func(context.Context) (_ driver.Conn, err error) {
		conn, err = new(sqlite.Driver).Open(file)
		return conn, err
	})
	// Under the race detector, the driver in C is many times faster. Two copies of SQLite in one process must not share an open file.
	m.load = func(t *testing.T, statement string) {
		t.Helper()
		m.Pool.SetMaxIdleConns(0)
		loader := sqltest.Backend{Pool: openDB(t, "sqlite3", file, 1), Schema: m.Schema}
		loader.Exec(t, statement)
		require.NoError(t, loader.Pool.Close())
		m.Pool.SetMaxIdleConns(1)
		require.NoError(t, m.Pool.PingContext(t.Context()))
	}
	return m
}

func (m *meter) open(t *testing.T, d sqlstore.Dialect, schema string, connect func(context.Context) (driver.Conn, error)) {
	t.Helper()
	db := sql.OpenDB(meterConnector{connect, m})
	db.SetMaxOpenConns(1)
	t.Cleanup(func() { require.NoError(t, db.Close()) })
	m.Backend = sqltest.Open(t, db, d, schema)
	m.load, m.config = m.Exec, tables.Config{Schema: schema}
}

// start opens the tables, as each new instance does.
func (m *meter) start(t *testing.T) {
	t.Helper()
	var err error
	m.parts, err = stores.Open(t.Context(), m.dialect, func(do func(*sql.DB) error) error { return do(m.Pool) }, m.config, nil)
	require.NoError(t, err)
}

type meterConnector struct {
	connect func(context.Context) (driver.Conn, error)
	meter   *meter
}

func (meterConnector) Driver() driver.Driver { return nil }

func (c meterConnector) Connect(ctx context.Context) (driver.Conn, error) {
	conn, err := c.connect(ctx)
	return meterConn{conn, c.meter}, err
}

// meterConn notes the texts that it sends.
type meterConn struct {
	driver.Conn
	meter *meter
}

func (c meterConn) BeginTx(ctx context.Context, options driver.TxOptions) (driver.Tx, error) {
	return c.Conn.(driver.ConnBeginTx).BeginTx(ctx, options)
}

func (c meterConn) ExecContext(ctx context.Context, text string, args []driver.NamedValue) (driver.Result, error) {
	c.meter.sent = append(c.meter.sent, text)
	return c.Conn.(driver.ExecerContext).ExecContext(ctx, text, args)
}

func (c meterConn) QueryContext(ctx context.Context, text string, args []driver.NamedValue) (driver.Rows, error) {
	c.meter.sent = append(c.meter.sent, text)
	return c.Conn.(driver.QueryerContext).QueryContext(ctx, text, args)
}
