package outbox_test

import (
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/outbox"
)

func TestHandlerDeadLettersItsEventThroughTheOutbox(t *testing.T) {
	t.Parallel()
	s := setup(t)
	publisher := s.openPublisher(t, newBroker())

	require.NoError(t, s.route(t, publisher, func(msg *message.Message) ([]*message.Message, error) {
		msg.Metadata.Set(middleware.ReasonForPoisonedKey, "no address")
		msg.Metadata.Set(middleware.PoisonedTopicKey, "orders")
		msg.Metadata.Set(middleware.PoisonedHandlerKey, "remind")
		msg.Metadata.Set(middleware.PoisonedSubscriberKey, message.SubscriberNameFromCtx(msg.Context()))
		return nil, publisher.Publish("dead", msg)
	}, nil))

	require.Equal(t, 1, s.waiting(t))
	require.Equal(t, 1, s.count(t, "idempotency_claim"))
}

func TestHandlerReturnsItsOwnEvent(t *testing.T) {
	t.Parallel()
	s, broker := setup(t), newBroker()
	publisher := s.openPublisher(t, broker, outbox.WithDelays())

	require.ErrorContains(t, s.route(t, publisher, func(msg *message.Message) ([]*message.Message, error) {
		delay.Message(msg, delay.For(time.Hour))
		return []*message.Message{msg}, nil
	}, nil), "delayed its own event")
	require.Zero(t, s.count(t, "idempotency_claim"))

	require.NoError(t, s.route(t, publisher, message.PassthroughHandler, nil))
	require.Contains(t, await.Receive(t, broker.messages).Metadata, "idempotency_republished")
}

func TestRecoveryThroughTheOutboxDoesNotBypassMiddleware(t *testing.T) {
	t.Parallel()
	s, broker, log := setup(t), newBroker(), &logtest.Log{}
	for _, id := range []string{"1 public", "2 secret"} {
		key := idempotency.Key{SubscriberID: "remind", EventID: id}
		tx, _, err := s.store.Claim(t.Context(), idempotency.Claim{Key: key, Topic: "orders"})
		require.NoError(t, err)
		require.NoError(t, tx.Commit(t.Context(), []*message.Message{message.NewMessage(id, []byte(id))}))
	}
	s.exec(t, "update "+s.schema+".idempotency_claim set claimed_at = claimed_at - interval '20 minutes'")

	router, orders := message.NewDefaultRouter(nil), make(subscription, 1)
	defer close(orders)
	router.AddMiddleware(func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			returned, err := next(msg)
			if len(returned) > 0 && returned[0].UUID == "2 secret" {
				returned[0].Payload = []byte("sealed")
			}
			return returned, err
		}
	})
	idem, err := idempotency.New(s.store, idempotency.WithSubscriberPrefix(""), idempotency.WithLogger(log.Logger()))
	require.NoError(t, err)
	idem.Install(router)
	router.AddHandler("remind", "orders", orders, "labels", s.openPublisher(t, broker),
		func(*message.Message) ([]*message.Message, error) { return nil, nil })
	run(t, router)

	orders <- message.NewMessage("3", nil)
	log.Await(t, "2 secret", "resend or replay the event")
	require.Equal(t, "1 public", string(await.Receive(t, broker.messages).Payload))

	orders <- message.NewMessage("2 secret", nil)
	require.Equal(t, "sealed", string(await.Receive(t, broker.messages).Payload))
}
