package main

import (
	"context"
	"crypto/rand"
	"errors"
	"testing"

	"github.com/ThreeDotsLabs/watermill-redisstream/pkg/redisstream"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/examples/internal/brokertest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
)

func TestHandlersSurviveALostStream(t *testing.T) {
	t.Parallel()
	url, topic := servers.Address(t, servers.Redis), rand.Text()
	options, err := redis.ParseURL(url)
	require.NoError(t, err)
	admin := redis.NewClient(options)
	t.Cleanup(func() {
		require.NoError(t, errors.Join(admin.Del(context.WithoutCancel(t.Context()), topic, topic+".dead").Err(), admin.Close()))
	})
	s := brokertest.NewService(t, 4)
	publisher, err := redisstream.NewPublisher(redisstream.PublisherConfig{Client: redis.NewClient(options)}, s.Logger)
	require.NoError(t, err)
	s.CheckHandlers(topic, publisher, func(topic, group string) (message.Subscriber, error) {
		return newRedisSubscriber(url, topic, group, s.Logger)
	})

	// The renamed stream has no groups, and its events are there before a subscriber can notice the loss.
	require.NoError(t, publisher.Publish(topic+".new", message.NewMessage("O-3", []byte("O-3")), message.NewMessage("O-4", []byte("O-4"))))
	require.NoError(t, admin.Rename(t.Context(), topic+".new", topic).Err())

	require.Equal(t, []string{"O-1", "O-2", "O-3", "O-4"}, s.Await("label", 4))
	require.Equal(t, []string{"O-1", "O-2", "O-3", "O-4"}, s.Await("mail", 4))
}
