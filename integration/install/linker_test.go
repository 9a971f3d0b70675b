package install

import (
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/installtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
)

// If a program reaches a function that looks up methods by a variable, as templates do, the linker keeps all its exported methods.
// That adds megabytes.
func TestLinkerRemovesUnusedMethods(t *testing.T) {
	t.Parallel()
	for _, name := range []string{"postgres", "pgx", "mysql", "sqlite", "features"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			_, symbols := link(t, name)

			var lookups []string
			for line := range strings.Lines(symbols) {
				if user, _, _ := strings.Cut(line, " -> "); strings.HasSuffix(user, " <ReflectMethod>") && !slices.Contains(lookups, user) {
					lookups = append(lookups, user)
				}
			}
			// This verdict holds even if a driver keeps all methods. The next one also finds a package that the library calls.
			require.NotRegexp(t, regexp.QuoteMeta(library), lookups, "spell out the name in MethodByName")
			has := func(symbol string) bool { return strings.Contains(symbols, " -> "+symbol+"\n") }
			require.False(t, has("main.(*shop).Unused"), "these functions keep all methods: %s", lookups)
			require.True(t, has("type:*main.shop <UsedInIface>"), "the linker never considered the unused method")
		})
	}
}

// Package sqlstore calls methods of pgx by reflection. A test binary may keep those for other reasons, so this test runs a program.
func TestLinkerKeepsTheMethodsOfPGX(t *testing.T) {
	t.Parallel()
	schema, pool := pgtest.Schema(t), pgtest.Pool(t, 1)
	_, err := pool.Exec(t.Context(), "create table "+schema+".label (kind text)")
	require.NoError(t, err)
	program, _ := link(t, "pgx")

	output := installtest.Run(t, ".", []string{"PGOPTIONS=-c search_path=" + schema}, program, pgtest.URL(t))

	var trips []int
	for line := range strings.FieldsSeq(output) {
		n, err := strconv.Atoi(line)
		require.NoError(t, err)
		trips = append(trips, n)
	}
	// The first event prepares statements, and background jobs may fall into any count.
	require.Equal(t, 3, slices.Min(trips), "BEGIN with the claim, the statement, the check with COMMIT")
	var labels int
	require.NoError(t, pool.QueryRow(t.Context(), "select count(*) from "+schema+".label").Scan(&labels))
	require.Len(t, trips, labels)
}

// link builds a consumer in testdata. Each line of symbols names a symbol of the program, after the one that needs it.
func link(t *testing.T, name string) (program, symbols string) {
	t.Helper()
	servers.SkipIfShort(t)
	program = filepath.Join(t.TempDir(), name)
	build := exec.CommandContext(t.Context(), "go", "build", "-ldflags=-w -dumpdep", "-o", program, "main.go", name+".go")
	build.Dir = "testdata/consumer"
	output, err := build.CombinedOutput()
	require.NoError(t, err, "%s", output[max(0, len(output)-2000):])
	return program, string(output)
}
