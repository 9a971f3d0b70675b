// Package redis runs services on Redis Streams and PostgreSQL.
package redis_test

import (
	"testing"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/shoptest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/leaktest"
)

func TestMain(m *testing.M) { leaktest.Main(m, leaktest.IgnoreRefusedRouters) }

func TestBrokers(t *testing.T) {
	t.Parallel()
	shoptest.Run(t, streams)
}

// An event of a producer without Watermill ends the subscription. The next instance gets the event when MaxIdleTime is over, and
// stops as well. An Unmarshaller that accepts such events prevents that.
func TestRedisStopsAtForeignEvents(t *testing.T) {
	t.Parallel()
	s := shoptest.Setup(t, streams)
	subscriber := s.Subscriber(t, s.Orders)
	messages, err := subscriber.Subscribe(t.Context(), s.Orders)
	require.NoError(t, err)

	_, err = s.Broker.(*redisBroker).client.XAdd(t.Context(), &redis.XAddArgs{Stream: s.Orders, Values: []string{"payload", "{}"}}).Result()
	require.NoError(t, err)

	require.Nil(t, await.Receive(t, messages), "the channel is closed")
	require.NoError(t, subscriber.Close())
	require.Equal(t, 1, s.Unacked(t, s.Orders))
}
