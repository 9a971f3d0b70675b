package idempotency_test

import (
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/limits"
)

func TestManyDuplicatesInARow(t *testing.T) {
	t.Parallel()
	// start returns a function that delivers an event to a handler, n times.
	start := func(t *testing.T) (*bundle, func(handler, eventID string, n int)) {
		b, r := setup(t), newRouter(t)
		b.Install(r.Router)
		r.addConsumer("totals", "totals", createLabel)
		r.addConsumer("mails", "mails", createLabel)
		r.start(t)
		return b, func(handler, eventID string, n int) {
			for range n {
				r.publish(t, handler, order(eventID))
			}
		}
	}

	inBubble(t, "AreLoggedOnceForEachSubscriber", func(t *testing.T) {
		b, deliver := start(t)

		for i, handler := range []string{"totals", "totals", "mails"} {
			deliver(handler, strconv.Itoa(i), 1+limits.ManyDuplicates)
		}

		require.Len(t, b.logs.All(), 2)
		require.Len(t, b.logs.With("info: skipping many duplicates in a row", "rebuild.md"), 2)
	})

	inBubble(t, "AreNotThoseWithNewEventsInBetween", func(t *testing.T) {
		b, deliver := start(t)

		deliver("totals", "1", limits.ManyDuplicates)
		deliver("totals", "2", limits.ManyDuplicates)

		require.Empty(t, b.logs.All())
	})
}
