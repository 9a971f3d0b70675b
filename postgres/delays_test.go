package postgres_test

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/postgres"
)

func TestOnlyADelayMigrationHasTheTableForDelays(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()

	err := postgres.WriteMigrations(dir, postgres.WithDelayMigration("reminders"), postgres.WithOutboxMigration("labels"))

	require.NoError(t, err)
	files, err := filepath.Glob(filepath.Join(dir, "*.sql"))
	require.NoError(t, err)
	var script []byte
	for _, file := range files {
		text, err := os.ReadFile(file)
		require.NoError(t, err)
		script = append(script, text...)
	}
	require.Contains(t, string(script), "reminders_outbox_delayed")
	require.NotContains(t, string(script), "labels_outbox_delayed")
}
