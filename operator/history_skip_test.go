package operator_test

import (
	"io"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/operatortest"
	"github.com/watermill-idempotency/idempotency/operator"
)

// An event that crashes the service is skipped before any handler has recorded its ordering key.
func TestHistoryShowsASkipThatCameFirst(t *testing.T) {
	t.Parallel()
	store, ctx := operatortest.NewStore(t).Store, await.Unhurried(t.Context())
	process := func(subscriberID, eventID, orderingKey string) {
		tx, _, err := store.Claim(t.Context(), idempotency.Claim{
			SubscriberID: subscriberID, EventID: eventID, Topic: "placed", OrderingKey: orderingKey,
		})
		require.NoError(t, err)
		require.NoError(t, tx.Commit(t.Context(), nil))
	}
	process("label", "earlier", "4710")
	require.NoError(t, operator.Run(ctx, store, []string{"skip", "--yes", "label", "crashes"}, nil, io.Discard))
	process("email", "crashes", "4711")

	pages, err := operatortest.ReadHistory(ctx, store, "4711")

	require.NoError(t, err)
	var steps []string
	for _, step := range pages[0].Steps {
		steps = append(steps, step.Kind+" "+step.SubscriberID)
	}
	require.Equal(t, []string{"skipped label", "processed email"}, steps)
}
