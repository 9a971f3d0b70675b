// Command redis runs the shipping service on Redis Streams.
package main

import (
	"context"
	"os"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-redisstream/pkg/redisstream"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/redis/go-redis/v9"

	"github.com/watermill-idempotency/idempotency/examples/shipping"
)

func main() {
	shipping.Main(connect)
}

func connect(topic string, logger watermill.LoggerAdapter) (message.Publisher, message.Subscriber, error) {
	url := os.Getenv("IDEMPOTENCY_REDIS_URL")
	options, err := redis.ParseURL(url)
	if err != nil {
		return nil, nil, err
	}

	publisher, err := redisstream.NewPublisher(redisstream.PublisherConfig{Client: redis.NewClient(options)}, logger)
	if err != nil {
		return nil, nil, err
	}

	subscriber, err := newRedisSubscriber(url, topic, "shipping", logger)
	if err != nil {
		return nil, nil, err
	}
	return publisher, subscriber, nil
}

// newRedisSubscriber returns the subscriber for one handler. All instances of the handler share the group.
func newRedisSubscriber(url, topic, group string, logger watermill.LoggerAdapter) (*redisstream.Subscriber, error) {
	options, err := redis.ParseURL(url)
	if err != nil {
		return nil, err
	}
	// Give every publisher and subscriber its own client, because closing either closes the client.
	conn := redis.NewClient(options)
	return redisstream.NewSubscriber(redisstream.SubscriberConfig{
		Client:                        conn,
		ConsumerGroup:                 group,
		DisableIndefiniteInitialBlock: true,
		// Recreate the group if Redis loses it, since watermill-redisstream only creates it at startup.
		ShouldStopOnReadErrors: func(err error) bool {
			if redis.HasErrorPrefix(err, "NOGROUP") {
				err := conn.XGroupCreateMkStream(context.Background(), topic, group, "0").Err()
				if err != nil && !redis.HasErrorPrefix(err, "BUSYGROUP") {
					logger.Error("cannot create the lost group; trying again", err, watermill.LogFields{"topic": topic})
				}
			}
			return false
		},
	}, logger)
}
