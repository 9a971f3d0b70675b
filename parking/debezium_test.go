package parking_test

import (
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/debeziumtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/parking"
)

func TestResentChangeIsParkedOnce(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s := newShop(t)
		s.middleware = []idempotency.Option{idempotency.WithDebezium()}
		in := s.start(s.failing("a1", errBroken))

		for _, record := range debeziumtest.Read(t, "with-schema") {
			in.ship.deliver(message.NewMessage("a1", message.Payload(record.Value)))
		}
		tombstone := message.NewMessage("a2", nil)
		tombstone.Metadata.Set("__debezium.context.connectorName", "postgresql")
		in.ship.deliver(tombstone)

		s.awaitParked(parking.Retrying)
		s.isFixed.Store(true)
		s.awaitParked()
		s.awaitEffects("ship", "a1")
		require.Len(t, s.log.With("level=ERROR"), 1, "only the failure is an error")
	})
}

// A service that began without WithDebezium has parked its tombstones.
func TestRetryOfATombstoneDeletesIt(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s := newShop(t)
		before := s.start(s.failing("", errBroken))
		before.ship.deliver(message.NewMessage("", nil))
		tombstone := s.awaitParked(parking.Stuck)[0]
		before.stop()
		s.middleware = []idempotency.Option{idempotency.WithDebezium()}
		s.start(s.failing("", errBroken))

		s.retry(tombstone)

		s.awaitParked()
	})
}
