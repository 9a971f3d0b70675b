package availability_test

import (
	"context"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/availabilitytest"
	"github.com/watermill-idempotency/idempotency/integration/internal/pgserver"
)

// TestReplayAndStandby checks the read that replaces the insert in a replay. It must wait for a synchronous standby, and must not
// trust the claims that it finds on one.
func TestReplayAndStandby(t *testing.T) {
	t.Parallel()
	primary, standby, count := newPair(t)
	config, err := pgx.ParseConfig(pgserver.PrimaryURL(primary.Server, standby.Server))
	require.NoError(t, err)
	// Like a proxy, the pool may lead to the standby.
	config.ValidateConnect = nil
	open := make(map[string]idempotency.Store)
	for name, newStore := range availabilitytest.Stores {
		open[name] = newStore(t, config.Copy())
		tx, _, err := open[name].Claim(t.Context(), availabilitytest.ClaimOf(name, "1"))
		require.NoError(t, err)
		require.NoError(t, tx.Commit(t.Context(), nil))
		for range 10 {
			_, record, err := open[name].Claim(t.Context(), availabilitytest.ClaimOf(name, "1"))
			require.NoError(t, err)
			require.NotNil(t, record)
		}
	}

	require.NoError(t, standby.Kill())
	for name, store := range open {
		err := giveUp(t, count, 0, func(ctx context.Context) error {
			_, _, err := store.Claim(ctx, availabilitytest.ClaimOf(name, "1"))
			return err
		})
		require.Error(t, err, "%s did not wait for the standby", name)
	}

	require.NoError(t, primary.Kill())
	standby.Up(t)
	for name, store := range open {
		_, _, err := store.Claim(patiently(t), availabilitytest.ClaimOf(name, "1"))
		require.Error(t, err, "%s trusted the standby", name)
	}
}
