package parking_test

import (
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/parking"
)

func TestEventsThatShareAnIDAreAllParked(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s := newShop(t)
		in := s.start(s.failing("", nil))

		for _, eventType := range []string{"Placed", "Paid", "Canceled", "Canceled"} {
			msg := message.NewMessage("a1", nil)
			msg.Metadata.Set("event_type", eventType)
			in.ship.deliver(msg)
		}
		in.ship.send("null", "null", "a2")

		s.awaitEffects("ship", "a1 a2")
		s.awaitParked(parking.Stuck, parking.Stuck, parking.Stuck, parking.Stuck)
	})
}

func TestEventStoredUnderAPlaceholderCanBeRetried(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s := newShop(t)
		in := s.start(s.failing("", nil))
		in.ship.send("null")
		s.awaitParked(parking.Stuck)
		// This is the row of a release that accepts the ID.
		s.exec(`update %s.idempotency_parked
			set event_id = 'null', event_hash = left(encode(sha256('ship\000null'), 'hex'), 32)`)

		s.retry(s.awaitParked(parking.Stuck)[0])

		s.awaitEffects("ship", "null")
	})
}

func TestEventWithTwoIDsIsRetriedWithTheChosenKey(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s := newShop(t)
		in := s.start(s.failing("", nil))
		for _, uuid := range []string{"a1", "a2"} {
			msg := message.NewMessage(uuid, nil)
			msg.Metadata.Set("eventId", "E")
			in.ship.deliver(msg)
		}
		stuck := s.awaitParked(parking.Stuck, parking.Stuck)
		in.stop()

		s.middleware = append(s.middleware, idempotency.WithKey(idempotency.MetadataKey("eventId")))
		s.start(s.failing("", nil))
		s.retry(stuck[0])
		s.awaitEffects("ship", "a1")
		s.retry(stuck[1])

		s.awaitParked()
		s.awaitEffects("ship", "a1")
	})
}
