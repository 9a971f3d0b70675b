package queries_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/tablestest"
)

func TestActivityOfManyEvents(t *testing.T) {
	t.Parallel()
	db, store := tablestest.Migrated(t)
	// These claims cover the last 10 hours and the next one, so that the test may take its time.
	db.Execute(t, `insert into {schema}.idempotency_claim (subscriber_id, event_id, claimed_at, topic)
		select 'steady', i, now() - make_interval(secs => i * 3.6), 'orders' from generate_series(-1000, 10000) i`)
	db.Execute(t, `insert into {schema}.idempotency_claim (subscriber_id, event_id, claimed_at, topic)
		select 'nightly', i, now() - interval '5 hours', 'orders' from generate_series(1, 10000) i`)

	steady, err := store.Queries.Activity(t.Context(), "steady", 10*time.Hour, 5)
	require.NoError(t, err)
	nightly, err := store.Queries.Activity(t.Context(), "nightly", 10*time.Hour, 5)
	require.NoError(t, err)

	for _, n := range steady {
		require.InEpsilon(t, 2000, n, 0.1)
	}
	require.Equal(t, []int64{0, 0, 60, 0, 0}, nightly, "too low, but not millions")
}
