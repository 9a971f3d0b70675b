package delays_test

import (
	"database/sql"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/go-sql-driver/mysql"
	_ "github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/killtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/pgserver"
	"github.com/watermill-idempotency/idempotency/internal/testkit/mysqltest"
)

// The database servers are eight hours west of UTC, and the service is almost six hours east of it.
const (
	serverZone       = "PST8"
	serverZoneOffset = -8 * time.Hour
	serviceZone      = "Asia/Kathmandu"
)

// server is a database server whose clock is wrong.
type server struct {
	driver string
	skew   time.Duration

	// clockQuery selects the Unix time and the session's offset from UTC, both in seconds.
	clockQuery string

	// newDatabase returns the connection string of an empty database.
	newDatabase func(run *killtest.Run) string
}

func startPostgreSQL(t *testing.T, skew time.Duration) server {
	t.Helper()

	node := killtest.Must(pgserver.New(t.TempDir(), "127.0.0.1"))
	require.NoError(t, os.Chmod(filepath.Dir(node.Dir), 0o755))
	require.NoError(t, node.Init("timezone = '"+serverZone+"'\n"))
	withSkew(t, skew, func() { require.NoError(t, node.Start()) })
	t.Cleanup(func() { require.NoError(t, node.Kill()) })

	return server{
		driver:     "pgx",
		skew:       skew,
		clockQuery: "select extract(epoch from now()), extract(timezone from now())",
		newDatabase: func(run *killtest.Run) string {
			schema := killtest.NewName()
			run.Exec(run.Open("pgx", node.URL()), "create schema "+schema)
			return node.URL() + "&search_path=" + schema
		},
	}
}

func startMariaDB(t *testing.T, skew time.Duration) server {
	t.Helper()

	var node *mysqltest.Node
	withSkew(t, skew, func() { node = mysqltest.StartMariaDB(t) })

	return server{
		driver:     "mysql",
		skew:       skew,
		clockQuery: "select unix_timestamp(now(6)), timestampdiff(second, utc_timestamp(), now())",
		newDatabase: func(run *killtest.Run) string {
			config := killtest.Must(mysql.ParseDSN(node.Address() + "?parseTime=true&loc=Local"))
			config.DBName = killtest.NewName()
			run.Exec(run.Open("mysql", node.Address()), "create database "+config.DBName)
			return config.FormatDSN()
		},
	}
}

// withSkew shifts the clock of the programs that start launches, and gives them the servers' time
// zone. It can't be done the other way around, because libfaketime has no effect on Go programs.
func withSkew(t *testing.T, skew time.Duration, start func()) {
	t.Helper()

	library, err := exec.CommandContext(t.Context(), "faketime", "-m", "-f", "+0", "printenv", "LD_PRELOAD").Output()
	require.NoError(t, err, "run: integration/services/start.sh faketime")

	variables := map[string]string{
		"TZ":                           serverZone,
		"LD_PRELOAD":                   strings.TrimSpace(string(library)),
		"FAKETIME":                     fmt.Sprintf("%+.3f", skew.Seconds()),
		"FAKETIME_DONT_FAKE_MONOTONIC": "1",
	}
	for name, value := range variables {
		t.Setenv(name, value)
	}

	// libfaketime leaves its shared memory behind when a server is killed.
	const sharedMemory = "/dev/shm/*faketime_*"
	existing := killtest.Must(filepath.Glob(sharedMemory))
	start()
	for _, file := range killtest.Must(filepath.Glob(sharedMemory)) {
		if !slices.Contains(existing, file) {
			t.Cleanup(func() { require.NoError(t, os.RemoveAll(file)) })
		}
	}

	for name := range variables {
		require.NoError(t, os.Unsetenv(name))
	}
}

// requireSkew checks that the server really has another clock and time zone.
func (s server) requireSkew(run *killtest.Run, db *sql.DB) {
	var unixTime, zoneOffset float64
	before := time.Now()
	require.NoError(run, db.QueryRowContext(run.Context(), s.clockQuery).Scan(&unixTime, &zoneOffset))
	after := time.Now()

	const tolerance = 10 * time.Millisecond
	realTime := time.UnixMilli(int64(unixTime * 1000)).Add(-s.skew)
	require.WithinRange(run, realTime, before.Add(-tolerance), after.Add(tolerance))
	require.Equal(run, serverZoneOffset, time.Duration(zoneOffset)*time.Second)
}
