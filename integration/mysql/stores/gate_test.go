package stores

import (
	"database/sql"
	"math"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

func TestMySQLGateSharesTheClaimsRoundTrip(t *testing.T) {
	t.Parallel()
	var w wire
	b := w.open(t, "multiStatements=true", 1)
	store, err := sqlstore.New(t.Context(), b.Pool, b.Dialect, sqlstore.WithIsolation(sql.LevelReadCommitted))
	require.NoError(t, err)
	b.Exec(t, "set sql_select_limit = 0, wait_timeout = 28800")
	gate := &parked.Gate{Table: parked.Store(store).ParkingTable(), Name: "shipping", Key: "order"}
	ctx := parked.WithGate(t.Context(), gate)

	// The first claim prepares the session, and a slow one is repeated.
	trips := int64(math.MaxInt64)
	for i := range 5 {
		claim := dbtest.Event
		claim.EventID = strconv.Itoa(i)
		before := w.requests.Load()

		tx, _, err := store.Claim(ctx, claim)

		require.NoError(t, err)
		trips = min(trips, w.requests.Load()-before)
		require.NoError(t, tx.Commit(ctx, nil))
		require.True(t, gate.IsChecked)

		_, record, err := store.Claim(ctx, claim)
		require.NoError(t, err)
		require.WithinDuration(t, record.ClaimedAt, tx.(idempotency.TimedTx).ClaimedAt(), 0)
	}

	require.EqualValues(t, 1, trips)
	var timeout int
	require.NoError(t, b.Pool.QueryRowContext(ctx, "select @@wait_timeout limit 1").Scan(&timeout))
	require.Equal(t, 1800, timeout)
}
