package parking_test

import (
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/parking"
)

// leaveProcessed leaves a1 stuck after its commit, because outer middleware failed afterwards.
func (s *shop) leaveProcessed() parking.Event {
	s.Helper()
	s.leaveParked()
	s.outer = append(s.outer, func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			_, _ = next(msg)
			return nil, errBroken
		}
	})
	defer s.start(s.failing("", nil)).stop()
	s.outer = nil
	return s.awaitParked(parking.Stuck, parking.Behind)[0]
}

func TestProcessedEventIsRefusedAfterItsClaimIsPurged(t *testing.T) {
	t.Parallel()
	for name, option := range map[string]idempotency.Option{
		"Retention": idempotency.WithRetention(time.Hour),
		"Horizon": idempotency.WithReplayHorizon(time.Hour, func(*message.Message, string) (time.Time, error) {
			return time.Now().Add(-2 * time.Hour), nil
		}),
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			pgtest.Simulate(t, func(t *testing.T) {
				s := newShop(t, parking.WithRetries(0))
				s.retry(s.leaveProcessed())
				s.exec("update %s.idempotency_parked set parked_at = parked_at - 7200e6")
				s.exec("delete from %s.idempotency_claim")
				// A failure in between must not make the row forget its claim.
				s.claims, s.middleware = downStore{s.store, s}, []idempotency.Option{option, idempotency.WithMaxHold(time.Millisecond)}
				s.start(s.failing("", nil))
				s.awaitParked(parking.Unavailable, parking.Behind)

				s.isFixed.Store(true)

				s.awaitEffects("ship", "a1 a2")
				require.True(t, s.awaitParked(parking.Stuck)[0].IsAside)
			})
		})
	}
}

func TestPersonMayProcessAParkedEventAgain(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s := newShop(t, parking.WithRetries(0))
		s.middleware = append(s.middleware, idempotency.WithRetention(time.Hour))
		e := s.leaveProcessed()
		_, err := s.store.Forget(t.Context(), idempotency.Key{SubscriberID: "ship", EventID: "a1"})
		require.NoError(t, err)
		s.retry(e)

		s.start(s.failing("", nil))

		s.awaitEffects("ship", "a1 a1 a2")
	})
}
