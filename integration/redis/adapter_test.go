package redis_test

import (
	"context"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-redisstream/pkg/redisstream"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/shoptest"
)

var streams = shoptest.Adapter{Name: "Redis", Server: "redis", Open: newRedis, Blocks: true, MissesKills: true}

// redisBroker has a stream for each topic and a consumer group, both with the topic's name.
type redisBroker struct {
	shoptest.Place
	client *redis.Client
}

func newRedis(t *testing.T, p shoptest.Place) shoptest.Broker {
	t.Helper()
	b := &redisBroker{Place: p}
	b.client = b.connect(t)
	t.Cleanup(func() { _ = b.client.Close() })
	return b
}

// connect returns a client. Publishers and subscribers close theirs, so each needs its own.
func (b *redisBroker) connect(t *testing.T) *redis.Client {
	t.Helper()
	options, err := redis.ParseURL(b.Address)
	require.NoError(t, err)
	return redis.NewClient(options)
}

func (b *redisBroker) Create(t *testing.T, topic string) {
	t.Helper()
	require.NoError(t, b.client.XGroupCreateMkStream(t.Context(), topic, topic, "0").Err())
	t.Cleanup(func() { _ = b.client.Del(context.WithoutCancel(t.Context()), topic) })
}

func (b *redisBroker) Publisher(t *testing.T) message.Publisher {
	t.Helper()
	publisher, err := redisstream.NewPublisher(redisstream.PublisherConfig{Client: b.connect(t)}, watermill.NopLogger{})
	require.NoError(t, err)
	return publisher
}

func (b *redisBroker) Subscriber(t *testing.T, topic string) message.Subscriber {
	t.Helper()
	subscriber, err := redisstream.NewSubscriber(redisstream.SubscriberConfig{
		Client: b.connect(t), ConsumerGroup: topic, MaxIdleTime: b.AckDeadline, ClaimInterval: 100 * time.Millisecond,
		DisableIndefiniteInitialBlock: true, // else the group forgets consumers that wait for their first event
	}, watermill.NopLogger{})
	require.NoError(t, err)
	return subscriber
}

func (b *redisBroker) Unacked(t *testing.T, topic string) int {
	t.Helper()
	groups, err := b.client.XInfoGroups(t.Context(), topic).Result()
	require.NoError(t, err)
	require.Len(t, groups, 1)
	return int(groups[0].Pending + groups[0].Lag)
}
