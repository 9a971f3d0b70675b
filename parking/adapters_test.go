package parking_test

import (
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/parking"
)

//nolint:paralleltest // The test changes a variable of package parking.
func TestParkingRefusesToStartIfItCannotFindKafkaKeys(t *testing.T) {
	pgtest.Simulate(t, func(t *testing.T) {
		s := newShop(t)
		addHandler := func(router *message.Router) {
			router.AddConsumerHandler("ship", "orders", parking.Wrap(newFeed(t)), func(*message.Message) error { return nil })
		}
		stop := s.run(addHandler)
		stop()

		parking.HideContextKeys(t)
		_, err := s.try(addHandler)

		require.ErrorIs(t, err, idempotency.ErrSetup)
		require.ErrorContains(t, err, "build with a tested version of Go")
	})
}
