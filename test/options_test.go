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
			idempotency.WithUnprotectedWrites(),
			idempotency.WithLogger(nil),
		)

		require.EqualError(t, err, strings.Join([]string{
			"idempotency: New: WithSubscriberID: the value is 256 bytes long, but the limit is 255",
			"WithSubscriberPrefix: the value is not valid UTF-8",
			"WithSubscriberPrefix can't be combined with WithSubscriberID, which sets the full subscriber ID; remove one of the two options",
			"WithKey: the function must not be nil",
			"WithRetention: the duration must be at least one second; check that it includes a unit, as in 30*24*time.Hour",
			"WithReplayHorizon: the duration must be positive",
			"WithReplayHorizon: the time function must not be nil",
			"WithRetries: the number of retries must not be negative, got -1",
			"WithMaxHold: the duration must be positive",
			"WithUnprotectedWrites: the list of handlers must not be empty; " +
				"name each handler whose writes are safe to repeat, or leave out the option if there are none",
			"WithLogger: the logger must not be nil; pass watermill.NopLogger{} to disable logging",
		}, "\n"))
	})

	t.Run("RequiresASubscriberPrefixOrID", func(t *testing.T) {
		t.Parallel()

		_, err := idempotency.New(store, idempotency.WithRetries(0))

		require.ErrorContains(t, err, `add idempotency.WithSubscriberPrefix("my-service.")`)
		require.ErrorContains(t, err, `add idempotency.WithSubscriberPrefix(""), since any other prefix loses track of its claims`)
	})

	t.Run("Refuses", func(t *testing.T) {
		t.Parallel()
		for want, options := range map[string][]idempotency.Option{
			"options must not be nil":              {nil},
			"WithSubscriberID: the value is empty": {idempotency.WithSubscriberID("")},
			"the value contains a NUL byte":        {idempotency.WithSubscriberID("a\x00")},
			"could be processed twice; increase WithRetention": {
				idempotency.WithRetention(time.Hour), idempotency.WithReplayHorizon(2*time.Hour, idempotency.EventTime),
			},
		} {
			_, err := idempotency.New(store, options...)
			require.ErrorContains(t, err, want)
		}
		_, err := idempotency.New(nil)
		require.ErrorContains(t, err, "the store must not be nil")
	})
}
