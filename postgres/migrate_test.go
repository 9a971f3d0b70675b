package postgres_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/postgres"
)

// TestWriteMigrations executes the files one statement at a time, as psql does.
func TestWriteMigrations(t *testing.T) {
	t.Parallel()
	dir := filepath.Join(t.TempDir(), "db", "migrations")
	schema := postgres.WithSchema(pgtest.Schema(t))
	pool := pgtest.Pool(t, 2)

	require.NoError(t, postgres.WriteMigrations(dir, schema))
	require.NoError(t, postgres.WriteMigrations(dir, schema), "which adds nothing")

	files, err := filepath.Glob(filepath.Join(dir, "*.sql"))
	require.NoError(t, err)
	require.Len(t, files, 1)
	for _, file := range files {
		text, err := os.ReadFile(file)
		require.NoError(t, err)
		require.Equal(t, 1, strings.Count(string(text), "schema version"), "a run that stops half-way must not lower the version")
		for statement := range strings.SplitSeq(string(text), ";\n") {
			_, err := pool.Exec(t.Context(), statement)
			require.NoError(t, err)
		}
	}
	_, err = postgres.New(t.Context(), pool, schema)
	require.NoError(t, err)
}

func TestUpgradeWithOneConnection(t *testing.T) {
	t.Parallel()
	schema, pool := pgtest.Schema(t), pgtest.Pool(t, 1)
	require.NoError(t, postgres.Migrate(t.Context(), pool, postgres.WithSchema(schema)))
	_, err := pool.Exec(t.Context(), "comment on table "+schema+".idempotency_claim is 'watermill-idempotency, schema version 6'")
	require.NoError(t, err)

	_, err = postgres.Open(t.Context(), pool, postgres.WithSchema(schema))

	require.NoError(t, err)
}
