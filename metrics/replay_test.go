package metrics_test

import (
	"fmt"
	"testing"

	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/prometheus/common/expfmt"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/metrics"
)

func TestUnfinishedReplayHasItsOwnGauge(t *testing.T) {
	t.Parallel()
	const gauge = "idempotency_unfinished_replay_timestamp_seconds"
	store, key := idempotencytest.NewMemStore(), idempotency.Key{SubscriberID: "(replaying) shipping", EventID: "pause@0"}
	tx, _, err := store.Claim(t.Context(), idempotency.Claim{Key: key})
	require.NoError(t, err)
	require.NoError(t, tx.Commit(t.Context(), nil))
	marker, err := store.Lookup(t.Context(), key)
	require.NoError(t, err)

	text, err := testutil.CollectAndFormat(metrics.New(store, 0), expfmt.TypeTextPlain, gauge, "idempotency_claims")

	require.NoError(t, err)
	require.Contains(t, string(text), fmt.Sprintln(gauge+`{subscriber="shipping"}`, float64(marker.ClaimedAt.UnixMilli())/1000))
	require.NotContains(t, string(text), "idempotency_claims")
}
