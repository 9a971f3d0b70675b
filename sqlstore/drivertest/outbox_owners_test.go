package drivertest

import (
	"context"
	"crypto/rand"
	"database/sql"
	"log"
	"log/slog"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/outbox"
)

func TestOutboxForwardsOnlyItsOwnMessages(t *testing.T) {
	t.Parallel()
	onOutboxServers(t, func(t *testing.T, db *sql.DB) {
		boxes := map[string]*outbox.Outbox{}
		for _, name := range []string{"", "lease", "pkey", strings.Repeat("x", 32)} {
			uuid := rand.Text()[:10]
			boxes[uuid] = openOutbox(t, db, outbox.WithName(name))
			publish(t, db, boxes[uuid], uuid)
		}

		for uuid, box := range boxes {
			require.Equal(t, 1, backlog(t, box))
			requireForwarded(t, box, uuid)
		}
	})
}

func TestOutboxRefusesNames(t *testing.T) {
	t.Parallel()
	onOutboxServers(t, func(t *testing.T, db *sql.DB) {
		openOutbox(t, db, outbox.WithName("events"))

		for _, name := range []string{"Events", "order-events", "é", "events\n", strings.Repeat("x", 33)} {
			require.ErrorContains(t, outbox.Migrate(t.Context(), db, outbox.WithName(name)), "invalid name")
			_, err := outbox.New(t.Context(), db, outbox.WithName(name))
			require.ErrorIs(t, err, idempotency.ErrSetup)
		}
		_, err := outbox.New(t.Context(), db, outbox.WithName("commands"))
		require.ErrorContains(t, err, "idempotency_commands_outbox")
	})
}

// The table's name includes the database, so the message reaches the outbox's own table.
func TestMySQLOutboxTakesATransactionOfAnotherDatabase(t *testing.T) {
	t.Parallel()
	box := openOutbox(t, openDB(t, "mysql", mySQL(t, "").FormatDSN(), 4))
	other := openDB(t, "mysql", mySQL(t, "").FormatDSN(), 4)
	openOutbox(t, other)

	publish(t, other, box, "1")

	requireForwarded(t, box, "1")
}

//nolint:paralleltest // The test replaces the default logger.
func TestMySQLOutboxLogsATransactionOfAnotherServer(t *testing.T) {
	config := mySQL(t, "")
	box := openOutbox(t, openDB(t, "mysql", config.FormatDSN(), 4))
	other := openDB(t, "mysql", startSecondServer(t), 4)
	openOutbox(t, other, outbox.WithSchema(config.DBName))
	lines := make(outboxLog, 10)
	defer log.SetOutput(log.Writer())
	defer slog.SetDefault(slog.Default())
	slog.SetDefault(slog.New(slog.NewTextHandler(lines, nil)))

	publish(t, other, box, "1")

	require.Eventually(t, func() bool { return len(lines) > 0 }, patience, time.Millisecond)
	require.Contains(t, <-lines, "run Forward on an outbox of that database")
}

type outboxLog chan string

func (l outboxLog) Write(line []byte) (int, error) {
	l <- string(line)
	return len(line), nil
}

func startSecondServer(t *testing.T) (address string) {
	t.Helper()
	dir := t.TempDir()
	script := func(name, arg string) {
		cmd := exec.CommandContext(context.WithoutCancel(t.Context()), "../../integration/services/"+name, arg)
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

// onOutboxServers runs a test on an empty schema of each kind of server.
func onOutboxServers(t *testing.T, test func(t *testing.T, db *sql.DB)) {
	t.Helper()
	t.Run("PostgreSQL", func(t *testing.T) {
		t.Parallel()
		test(t, openDB(t, "pgx", pgtest.URL(t)+"&search_path="+pgtest.Schema(t), 4))
	})
	t.Run("MySQL", func(t *testing.T) {
		t.Parallel()
		test(t, openDB(t, "mysql", mySQL(t, "").FormatDSN(), 4))
	})
}
