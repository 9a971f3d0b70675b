// Package mariadb has the tests that must not run again on MySQL. They start a MariaDB of their own, or build with an old
// driver. They need IDEMPOTENCY_MYSQL_URL as well: make test-all PARTS=mysql.
package mariadb

import (
	"context"
	"database/sql"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/outboxtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/leaktest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

func TestMain(m *testing.M) { leaktest.Main(m) }

// TestMySQLThatMayLoseCommits changes settings of a whole server, so it has its own.
func TestMySQLThatMayLoseCommits(t *testing.T) {
	t.Parallel()
	db := dbtest.OpenDB(t, "mysql", startServer(t), 1)
	require.NoError(t, sqlstore.Migrate(t.Context(), db, sqlstore.MySQL()))
	for _, setting := range []string{"sync_binlog = 1", "innodb_flush_log_at_trx_commit = 1"} {
		_, err := db.ExecContext(t.Context(), "set global "+strings.Replace(setting, "1", "0", 1))
		require.NoError(t, err)

		_, err = sqltest.NewStore(t.Context(), db, sqlstore.MySQL())

		require.ErrorIs(t, err, idempotency.ErrSetup)
		require.ErrorContains(t, err, `run "set global `+setting)
		require.ErrorContains(t, err, "the same setting in the server's configuration")
		_, err = db.ExecContext(t.Context(), "set global "+setting)
		require.NoError(t, err)
	}
	_, err := sqltest.NewStore(t.Context(), db, sqlstore.MySQL())
	require.NoError(t, err)
}

func TestMySQLOutboxLogsATransactionOfAnotherServer(t *testing.T) {
	t.Parallel()
	config := dbtest.MySQLConfig(t, "")
	own := dbtest.OpenDB(t, "mysql", config.FormatDSN(), 4)
	outboxtest.Hide(t, own)
	box := outboxtest.Open(t, own)
	other := dbtest.OpenDB(t, "mysql", startServer(t), 4)
	outboxtest.Open(t, other, outbox.WithSchema(config.DBName))
	log := logtest.Default()

	outboxtest.Publish(t, other, box, "1")

	log.Await(t, "start a Publisher on that database", config.DBName)
}

func TestMySQLOutboxLogsAStoreOnAnotherServer(t *testing.T) {
	t.Parallel()
	config := dbtest.MySQLConfig(t, "")
	own := dbtest.OpenDB(t, "mysql", config.FormatDSN(), 4)
	box := outboxtest.Open(t, own)
	other := dbtest.OpenDB(t, "mysql", startServer(t), 4)
	outboxtest.Open(t, other, outbox.WithSchema(config.DBName))
	log := logtest.Default()

	// The first store's location must not be taken for the second's.
	for _, db := range []*sql.DB{own, other} {
		store, err := sqltest.OpenStore(t.Context(), db, sqlstore.MySQL())
		require.NoError(t, err)
		idem, err := idempotency.New(store, idempotency.WithSubscriberID("shipping"))
		require.NoError(t, err)
		handle := idem.Middleware(func(msg *message.Message) ([]*message.Message, error) {
			return nil, box.Publish("labels", message.NewMessageWithContext(msg.Context(), "label", nil))
		})

		_, err = handle(message.NewMessage("order", nil))
		require.NoError(t, err)
	}

	log.Await(t, "start a Publisher on that database", config.DBName)
}

// A program has only one version of a driver, so this test builds another program. watermill-sql requires this version.
func TestOldMySQLDriver(t *testing.T) {
	t.Parallel()
	folder := t.TempDir()
	for name, more := range map[string]string{"go.mod": "\nreplace github.com/go-sql-driver/mysql => github.com/go-sql-driver/mysql v1.4.1\n", "go.sum": ""} {
		text, err := os.ReadFile(filepath.Join("../..", name))
		require.NoError(t, err)
		require.NoError(t, os.WriteFile(filepath.Join(folder, name), append(text, more...), 0o600))
	}
	test := exec.CommandContext(t.Context(), "go", "test", "-count=1", "-vet=off", "-mod=mod", "-modfile", filepath.Join(folder, "go.mod"), "./mariadb/testdata/olddriver")
	test.Dir = ".."
	test.Env = append(os.Environ(), "GOWORK=off", "IDEMPOTENCY_MYSQL_URL="+dbtest.MySQLConfig(t, "").FormatDSN())

	out, err := test.CombinedOutput()

	require.NoError(t, err, "%s", out)
}

// startServer starts a MariaDB that stops with the test.
func startServer(t *testing.T) (address string) {
	t.Helper()
	servers.SkipIfShort(t)
	dir := t.TempDir()
	script := func(name, arg string) {
		cmd := exec.CommandContext(context.WithoutCancel(t.Context()), "../../services/"+name, arg)
		cmd.Env = append(os.Environ(), "IDEMPOTENCY_SERVICES_DIR="+dir)
		output, err := cmd.CombinedOutput()
		require.NoError(t, err, "%s", output)
	}
	t.Cleanup(func() { script("stop.sh", "--purge") })
	script("start.sh", "mariadb")
	env, err := os.ReadFile(dir + "/env")
	require.NoError(t, err)
	_, address, _ = strings.Cut(string(env), "IDEMPOTENCY_MYSQL_URL='")
	address, _, _ = strings.Cut(address, "'")
	return address
}
