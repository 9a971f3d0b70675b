package parkingtest

import (
	"database/sql"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// At Read Committed, MySQL runs the gate along with the claim rather than on a second connection.
func testTableAtReadCommitted(t *testing.T, d dbtest.Driver) {
	s := d.Open(t)
	Conform(t, storeAtLevel(t, s, sql.LevelReadCommitted), s.Exec)
}

func testGateAtNamedLevels(t *testing.T, d dbtest.Driver) {
	for _, level := range []sql.IsolationLevel{sql.LevelReadCommitted, sql.LevelRepeatableRead} {
		t.Run(level.String(), func(t *testing.T) {
			store := storeAtLevel(t, d.Open(t), level)
			checkGateBesideHandlers(t, store)

			y := newYard(t, store, "billing")
			tx, _, _ := y.claim("c", "c1")
			countParked := func() (n int) {
				y.NoError(tx.Raw().(*sql.Tx).QueryRowContext(y.ctx, "select count(*) from idempotency_parked").Scan(&n))
				return n
			}

			before := countParked()
			y.park(stuck, "d1")

			y.Equal(level == sql.LevelRepeatableRead, countParked() == before, "the handler runs at the named level")
		})
	}
}

func storeAtLevel(t *testing.T, s dbtest.Subject, level sql.IsolationLevel) *sqlstore.Store {
	t.Helper()
	store, err := sqlstore.New(t.Context(), s.Pool, s.Dialect, sqlstore.WithIsolation(level))
	require.NoError(t, err)
	return store
}
