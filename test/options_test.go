package idempotency_test

import (
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
)

func TestNew(t *testing.T) {
	t.Parallel()
	store := idempotencytest.NewMemStore()

	t.Run("ReturnsAllMistakesAtOnce", func(t *testing.T) {
		t.Parallel()

		_, err := idempotency.New(store,
			idempotency.WithSubscriberID(strings.Repeat("x", 256)),
			idempotency.WithSubscriberPrefix("\xff"),
			idempotency.WithKey(nil),
			idempotency.WithRetention(-1),
			idempotency.WithReplayHorizon(-time.Hour, nil),
			idempotency.WithRetries(-1),
			idempotency.WithMaxHold(0),
			idempotency.WithLogger(nil),
		)

		require.EqualError(t, err, strings.Join([]string{
			"idempotency: New: WithSubscriberID: it has 256 bytes; the limit is 255",
			"WithSubscriberPrefix: it is not valid UTF-8",
			"WithSubscriberPrefix has no effect with WithSubscriberID; remove one",
			"WithKey: the function is nil",
			"WithRetention: the duration must be at least a second; give it a unit, such as 30*24*time.Hour",
			"WithReplayHorizon: the duration must be positive",
			"WithReplayHorizon: the function is nil",
			"WithRetries: -1 is negative",
			"WithMaxHold: the duration must be positive",
			"WithLogger: the logger is nil; use watermill.NopLogger{} for silence",
		}, "\n"))
	})

	t.Run("Refuses", func(t *testing.T) {
		t.Parallel()
		for want, options := range map[string][]idempotency.Option{
			"an option is nil":              {nil},
			"WithSubscriberID: it is empty": {idempotency.WithSubscriberID("")},
			"it contains a NUL byte":        {idempotency.WithSubscriberID("a\x00")},
			"would be processed twice; raise WithRetention": {
				idempotency.WithRetention(time.Hour), idempotency.WithReplayHorizon(2*time.Hour, idempotency.EventTime),
			},
		} {
			_, err := idempotency.New(store, options...)
			require.ErrorContains(t, err, want)
		}
		_, err := idempotency.New(nil)
		require.ErrorContains(t, err, "the store is nil")
	})
}
