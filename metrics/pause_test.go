package metrics_test

import (
	"fmt"
	"regexp"
	"testing"

	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/prometheus/common/expfmt"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/metrics"
	"github.com/watermill-idempotency/idempotency/postgres"
)

func TestPauseIsNotASubscriber(t *testing.T) {
	t.Parallel()
	ctx, config := t.Context(), pgtest.Config(t, 2)
	config.ConnConfig.RuntimeParams["search_path"] = pgtest.Schema(t)
	store, err := postgres.Open(ctx, pgtest.Open(t, config))
	require.NoError(t, err)
	for _, id := range []string{"shipping", "views", "(paused) shipping", "(pausing) shipping"} {
		tx, _, err := store.Claim(ctx, idempotency.Claim{SubscriberID: id, EventID: "pause@0"})
		require.NoError(t, err)
		require.NoError(t, tx.Commit(ctx, nil))
	}
	pause, err := store.Lookup(ctx, idempotency.Key{SubscriberID: "(paused) shipping", EventID: "pause@0"})
	require.NoError(t, err)
	const gauge = "idempotency_paused_timestamp_seconds"
	m := metrics.New(store, 0)

	text, err := testutil.CollectAndFormat(m, expfmt.TypeTextPlain, gauge, "idempotency_claims", "idempotency_oldest_claim_timestamp_seconds")

	require.NoError(t, err)
	require.Equal(t, []string{
		`idempotency_claims{subscriber="shipping"}`,
		`idempotency_claims{subscriber="views"}`,
		`idempotency_oldest_claim_timestamp_seconds{subscriber="shipping"}`,
		`idempotency_oldest_claim_timestamp_seconds{subscriber="views"}`,
		gauge + `{subscriber="shipping"}`,
	}, regexp.MustCompile(`\w+\{.*\}`).FindAllString(string(text), -1))
	require.Contains(t, string(text), fmt.Sprintln(gauge+`{subscriber="shipping"}`, float64(pause.ClaimedAt.UnixMilli())/1000))
}
