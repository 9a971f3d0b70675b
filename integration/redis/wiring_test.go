package redis_test

import (
	"context"
	"testing"

	"github.com/ThreeDotsLabs/watermill-redisstream/pkg/redisstream"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/integration/internal/wiringtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
)

func TestSharedGroups(t *testing.T) {
	t.Parallel()
	wiringtest.RunShared(t, "ConsumerGroup", inDatabase(0))
}

func TestFanOutIsAQueueOfItsOwn(t *testing.T) {
	t.Parallel()
	wiringtest.RunOwnQueue(t, "has no ConsumerGroup", func(t *testing.T, topic, _ string) message.Subscriber {
		t.Helper()
		return inDatabase(0)(t, topic, "")
	})
}

func TestOneGroupNameInTwoDatabases(t *testing.T) {
	t.Parallel()
	topic := wiringtest.NewTopic()
	service := wiringtest.New(t, idempotencytest.NewMemStore()).
		Add("ship", topic, inDatabase(0)(t, topic, "shop")).Add("bill", topic, inDatabase(1)(t, topic, "shop"))

	require.NoError(t, service.Start(t))
}

func TestHandlerThatIsAddedLater(t *testing.T) {
	t.Parallel()
	topic, store := wiringtest.NewTopic(), idempotencytest.NewMemStore()
	first := wiringtest.New(t, store).Add("ship", topic, inDatabase(0)(t, topic, "ship"))
	packing := &contextKeeper{Subscriber: inDatabase(0)(t, topic, "pack")}
	second := wiringtest.New(t, store).Add("pack", topic, packing)
	require.NoError(t, first.Start(t))
	require.NoError(t, second.Start(t))

	// The context of another handler, as in one of its messages, mustn't lend that handler's identity.
	err := second.Add("bill", topic, inDatabase(0)(t, topic, "ship")).Router.RunHandlers(packing.ctx)
	wiringtest.RequireRefusal(t, err, `"ship" and "bill"`)

	first.Stop()
	require.NoError(t, second.Router.RunHandlers(packing.ctx))
}

// contextKeeper keeps the context that it has subscribed with.
type contextKeeper struct {
	message.Subscriber

	ctx context.Context
}

func (k *contextKeeper) Subscribe(ctx context.Context, topic string) (<-chan *message.Message, error) {
	k.ctx = ctx
	return k.Subscriber.Subscribe(ctx, topic)
}

func inDatabase(db int) wiringtest.Subscriber {
	return func(t *testing.T, topic, group string) message.Subscriber {
		t.Helper()
		options, err := redis.ParseURL(servers.Address(t, servers.Redis))
		require.NoError(t, err)
		options.DB = db

		subscriber, err := redisstream.NewSubscriber(redisstream.SubscriberConfig{
			Client: redis.NewClient(options), ConsumerGroup: group, DisableIndefiniteInitialBlock: true,
		}, nil)
		require.NoError(t, err)

		t.Cleanup(func() {
			_ = subscriber.Close()
			admin := redis.NewClient(options)
			admin.Del(context.WithoutCancel(t.Context()), topic)
			_ = admin.Close()
		})
		return subscriber
	}
}
