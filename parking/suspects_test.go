package parking_test

import (
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
)

// Healthy retries are not logged, and do not take the place of the broker's first event.
func TestRetryThatNeverEndedIsNamed(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s := newShop(t)
		s.leaveDue("a1", "b1", "c1")
		s.exec("update %s.idempotency_parked set leases = 1 where event_id = 'c1'")
		before := len(s.log.Suspects())

		in := s.start(func(*message.Message) error { return nil })
		s.awaitParked()
		in.ship.send("d1")

		lines := s.log.Suspects()[before:]
		require.Len(t, lines, 2)
		require.Contains(t, lines[0], "event_id=c1")
		require.Contains(t, lines[0], "whose last retry never ended")
		require.Contains(t, lines[1], "event_id=d1")
	})
}
