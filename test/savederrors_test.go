package idempotency_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
)

func TestSavedErrorGoesWhenItsEventIsProcessed(t *testing.T) {
	t.Parallel()
	key := idempotency.Key{SubscriberID: "shipping", EventID: "1"}
	for name, wait := range map[string]time.Duration{"SameInstance": 2 * time.Second, "OtherInstance": 61 * time.Second} {
		inBubble(t, name, func(t *testing.T) {
			b, r := setup(t, idempotency.WithRetries(0)), newRouter(t)
			handler, _ := failingFor(time.Millisecond, errPaper)
			if name == "OtherInstance" {
				handler = createLabel
				require.NoError(t, b.store.SaveFailure(t.Context(), idempotency.FailedEvent{Key: key, Outcome: idempotency.Failed}))
			}
			b.Install(r.Router)
			r.addConsumer("shipping", "orders", handler)
			r.start(t)

			r.publish(t, "orders", order("1"))
			<-time.After(wait)

			existed, err := b.store.ForgetFailure(t.Context(), key)
			require.NoError(t, err)
			require.False(t, existed)
		})
	}
}
