package drivertest

import (
	"crypto/rand"
	"database/sql"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/pgtest"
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

// onOutboxServers runs a test on an empty schema of each kind of server.
func onOutboxServers(t *testing.T, test func(t *testing.T, db *sql.DB)) {
	t.Helper()
	t.Run("PostgreSQL", func(t *testing.T) {
		t.Parallel()
		test(t, openDB(t, "pgx", pgtest.URL(t, pgtest.URLVariable)+"&search_path="+pgtest.Schema(t), 4))
	})
	t.Run("MySQL", func(t *testing.T) {
		t.Parallel()
		test(t, openDB(t, "mysql", mySQL(t, "").FormatDSN(), 4))
	})
}
