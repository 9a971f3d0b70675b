package pgtest

import (
	"strings"
	"testing"

	"github.com/jackc/pgx/v5/pgxpool"
)

// IsOnLinux reports whether the server runs on Linux, the only system on which the library sets tcp_user_timeout.
func IsOnLinux(tb testing.TB) bool {
	tb.Helper()

	version := execute(tb, URL(tb), "select version()")
	return strings.Contains(version, "linux")
}

// ImitateMacOS makes version() name macOS on a pool's connections. It replaces the pool's search path.
func ImitateMacOS(tb testing.TB, config *pgxpool.Config) {
	tb.Helper()

	schema := Schema(tb)
	execute(tb, URL(tb), "create function "+schema+`.version() returns text stable language sql
		as $$ select 'PostgreSQL 15.18 (Homebrew) on aarch64-apple-darwin24.4.0' $$`)

	// A schema hides a built-in function only if the search path lists pg_catalog after it.
	config.ConnConfig.RuntimeParams["search_path"] = schema + ",pg_catalog"
}
