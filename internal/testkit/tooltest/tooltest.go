// Package tooltest builds the migration tools that services use. They are programs, so no module of this repository requires them.
package tooltest

import (
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
)

// GolangMigrate returns the path of the program migrate. drivers is a list with commas.
func GolangMigrate(t *testing.T, drivers string) string {
	t.Helper()
	return install(t, "github.com/golang-migrate/migrate/v4/cmd/migrate", "v4.20.1", drivers)
}

// Goose returns the path of the program goose, for PostgreSQL, MySQL and SQLite.
func Goose(t *testing.T) string {
	t.Helper()
	return install(t, "github.com/pressly/goose/v3/cmd/goose", "v3.30.2", "no_clickhouse,no_libsql,no_mssql,no_vertica,no_ydb")
}

func install(t *testing.T, program, version, tags string) string {
	t.Helper()
	servers.SkipIfShort(t)
	dir := t.TempDir()
	cmd := exec.CommandContext(t.Context(), "go", "install", "-tags="+tags, program+"@"+version)
	cmd.Env = append(cmd.Environ(), "GOBIN="+dir)
	out, err := cmd.CombinedOutput()
	require.NoError(t, err, "%s", out)
	return filepath.Join(dir, filepath.Base(program))
}
