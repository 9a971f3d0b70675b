package migrations

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// The sqlite3 shell refuses to edit the schema table by default, and then carries on with the file.
func TestOpenFinishesWhatTheSQLiteShellRefused(t *testing.T) {
	t.Parallel()
	d, dir := newSQLite(t), t.TempDir()
	d.writeMigrations(t, dir)
	files, err := filepath.Glob(filepath.Join(dir, "*up.sql"))
	require.NoError(t, err)
	script, err := os.ReadFile(files[0])
	require.NoError(t, err)

	for statement := range strings.SplitSeq(string(script), ";\n") {
		if !strings.Contains(statement, "writable_schema") {
			_, _ = d.ExecContext(t.Context(), statement)
		}
	}

	require.Equal(t, []string{"6"}, d.column(t, "select max(version) from idempotency_schema"))
	require.Empty(t, d.open(t).column(t, "select ordering_key from idempotency_claim"))
}
