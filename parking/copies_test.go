package parking_test

import (
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/parking"
)

func TestCopyFromAnotherBuildIsParkedOnce(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s := newShop(t)
		in := s.start(s.failing("a1", errBroken))
		send := func(version string) {
			msg := message.NewMessage("a1", []byte(`{"messageId":"a1","messageType":["urn:message:Shop:Placed"],`+
				`"message":{},"host":{"assemblyVersion":"`+version+`"}}`))
			msg.Metadata.Set("type", "Shop.Placed, Shop, Version="+version)
			in.ship.deliver(msg)
		}

		send("1.0.0.0")
		send("1.1.0.0")
		s.awaitParked(parking.Retrying)

		s.isFixed.Store(true)
		s.awaitParked()
		send("1.2.0.0")

		s.awaitParked()
		s.awaitEffects("ship", "a1")
	})
}

func TestOtherHandlersDeadLetterIsSetAside(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s := newShop(t)
		s.middleware = append(s.middleware, idempotency.WithRetention(time.Hour))
		in := s.start(s.failing("", nil))
		letter := message.NewMessage("a1", nil)
		letter.Metadata.Set(middleware.PoisonedHandlerKey, "mail")
		letter.Metadata.Set(middleware.PoisonedTopicKey, "to-ship")

		in.ship.deliver(letter)
		in.ship.send("a2")
		s.retry(s.awaitParked(parking.Stuck)[0])

		require.True(t, s.awaitParked(parking.Stuck)[0].IsAside)
		s.awaitEffects("ship", "a2")
	})
}
