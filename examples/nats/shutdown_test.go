package main

import (
	"context"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
)

// The middleware keeps an interrupted event from the PoisonQueue, so only the settings of the guide bring it back.
func TestShutdownUnderTrafficLosesNoEvent(t *testing.T) {
	t.Parallel()
	s := setup(t)
	subscriber, err := s.subscribe(s.topic, "shipping")
	require.NoError(t, err)
	redeliverSoon(t, s.js, s.topic)
	idem, err := idempotency.New(s.Store, idempotency.WithSubscriberPrefix(""))
	require.NoError(t, err)
	poisonQueue, err := middleware.PoisonQueue(s.publisher, s.topic+".dead")
	require.NoError(t, err)
	router := message.NewDefaultRouter(s.Logger)
	router.AddMiddleware(poisonQueue)
	idem.Install(router)
	ctx, shutDown := context.WithCancel(t.Context())
	defer shutDown()
	router.AddConsumerHandler("label", s.topic, subscriber, func(msg *message.Message) error {
		shutDown()
		await.Receive(t, msg.Context().Done())
		return msg.Context().Err()
	})
	require.NoError(t, s.publisher.Publish(s.topic, message.NewMessage("1", []byte("O-1")), message.NewMessage("2", []byte("O-2"))))
	require.NoError(t, router.Run(ctx))
	require.NoError(t, subscriber.Close())

	subscriber, err = s.subscribe(s.topic, "shipping")
	require.NoError(t, err)
	s.Handle("label", s.topic, subscriber)
	s.Start(s.publisher, s.topic+".dead")

	require.Equal(t, []string{"O-1", "O-2"}, s.Await("label", 2))
}
