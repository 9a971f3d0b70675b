package availability_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/availabilitytest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
)

// TestWrongClock runs a consumer whose clock is years behind. Only the clock of the database says when a claim is old.
func TestWrongClock(t *testing.T) {
	t.Parallel()
	config := pgtest.Config(t, 1).ConnConfig
	config.Database = pgtest.Database(t, "")
	for name, newStore := range availabilitytest.Stores {
		synctest.Test(t, func(t *testing.T) {
			require.Equal(t, 2000, time.Now().Year())
			store := newStore(t, config.Copy())
			for _, eventID := range []string{"young", "old"} {
				tx, _, err := store.Claim(t.Context(), availabilitytest.ClaimOf(name, eventID))
				require.NoError(t, err)
				require.NoError(t, availabilitytest.Execute(t.Context(), tx.Raw(), "update idempotency_claim set claimed_at = now() - interval '61 minutes' where event_id = 'old'"))
				require.NoError(t, tx.Commit(t.Context(), nil))
			}

			deleted, err := store.(idempotency.Operator).Purge(t.Context(), name, time.Hour)

			require.NoError(t, err)
			require.EqualValues(t, 1, deleted)
			_, record, err := store.Claim(t.Context(), availabilitytest.ClaimOf(name, "young"))
			require.NoError(t, err)
			require.NotNil(t, record)
		})
	}
}
