package drivers

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
)

func TestEachScenarioRunsOnEachStoreAndDialect(t *testing.T) {
	all := append(dbtest.Drivers{dbtest.PGXPool, dbtest.MySQL, dbtest.MySQLMulti}, drivers...)
	usedBy := func(run func(*testing.T, dbtest.Scenarios)) (used dbtest.Drivers) {
		ran := make(chan dbtest.Driver, len(all))
		t.Run("Drivers", func(t *testing.T) {
			run(t, dbtest.Scenarios{"Record": func(_ *testing.T, d dbtest.Driver) { ran <- d }})
		})
		close(ran)

		for d := range ran {
			used = append(used, d)
		}
		return used
	}

	t.Setenv(dbtest.AllDriversVariable, "")
	require.ElementsMatch(t, dbtest.Drivers{dbtest.PGXPool, dbtest.PGX, dbtest.MySQL, dbtest.Modernc}, usedBy(all.Run))
	require.ElementsMatch(t, dbtest.Drivers{dbtest.PQ, dbtest.MySQLMulti}, usedBy(all.Only("pq bun multi").Run))
	require.ElementsMatch(t, all, usedBy(all.RunEach))

	t.Setenv(dbtest.AllDriversVariable, "1")
	require.ElementsMatch(t, all, usedBy(all.Run))
}
