package logs

import (
	"strings"
	"testing"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	amqp3 "github.com/ThreeDotsLabs/watermill-amqp/v3/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/amqpmessage"
	"github.com/watermill-idempotency/idempotency/amqpmessage/amqpv3"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/integration/internal/brokers"
	"github.com/watermill-idempotency/idempotency/integration/internal/killtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/wiringtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
	"github.com/watermill-idempotency/idempotency/kafkamessage"
)

func TestKafkaWiring(t *testing.T) {
	t.Parallel()
	config := func(t *testing.T, group string) kafka.SubscriberConfig {
		t.Helper()
		c := kafka.SubscriberConfig{
			Brokers: strings.Split(servers.Address(t, servers.Kafka), ","), ConsumerGroup: group, Unmarshaler: kafka.DefaultMarshaler{},
			OverwriteSaramaConfig:  kafka.DefaultSaramaSubscriberConfig(),
			InitializeTopicDetails: &sarama.TopicDetail{NumPartitions: 1, ReplicationFactor: 1},
		}
		c.OverwriteSaramaConfig.Consumer.Offsets.Initial = sarama.OffsetOldest
		return c
	}
	original := func(t *testing.T, _, group string) message.Subscriber {
		t.Helper()
		return closeLater(t, killtest.Must(kafka.NewSubscriber(config(t, group), nil)))
	}

	t.Run("Original", func(t *testing.T) {
		t.Parallel()
		wiringtest.RunShared(t, "ConsumerGroup", original)
	})

	t.Run("Parallel", func(t *testing.T) {
		t.Parallel()
		wiringtest.RunShared(t, "ConsumerGroup", func(t *testing.T, _, group string) message.Subscriber {
			t.Helper()
			return closeLater(t, killtest.Must(kafkamessage.Parallel(config(t, group), 2, nil)))
		})
	})

	t.Run("NoGroup", func(t *testing.T) {
		t.Parallel()
		isCreated := false
		wiringtest.RunOwnQueue(t, "has no ConsumerGroup", func(t *testing.T, topic, _ string) message.Subscriber {
			t.Helper()
			subscriber := killtest.Must(kafka.NewSubscriber(config(t, ""), nil))
			if !isCreated {
				require.NoError(t, brokers.AwaitingLeaders(subscriber).SubscribeInitialize(topic))
				isCreated = true
			}
			return closeLater(t, subscriber)
		})
	})

	t.Run("OneGroupOnTwoTopics", func(t *testing.T) {
		t.Parallel()
		orders, payments := wiringtest.NewTopic(), wiringtest.NewTopic()
		shared := original(t, "", orders)

		require.NoError(t, wiringtest.New(t, idempotencytest.NewMemStore()).Add("ship", orders, shared).Add("bill", payments, shared).Start(t))
	})
}

func TestRabbitMQWiring(t *testing.T) {
	t.Parallel()
	url := servers.Address(t, servers.RabbitMQ)
	uuid := func(msg *message.Message) string { return msg.UUID }

	// RabbitMQ deletes these exchanges and queues after the test.
	expiring := map[string]any{"x-expires": int32(60_000)}
	version2 := func(queue string) amqp.Config {
		c := amqp.NewDurablePubSubConfig(url, amqp.GenerateQueueNameConstant(queue))
		c.Exchange.AutoDeleted, c.Queue.Arguments = true, expiring
		return c
	}
	version3 := func(queue string) amqp3.Config {
		c := amqp3.NewDurableTopicConfig(url, "", queue)
		c.Exchange.GenerateName = func(topic string) string { return topic }
		c.Exchange.AutoDeleted, c.Queue.Arguments = true, expiring
		return c
	}
	subscribe := func(t *testing.T, c amqp.Config) message.Subscriber {
		t.Helper()
		return closeLater(t, killtest.Must(amqp.NewSubscriber(c, watermill.NopLogger{})))
	}

	for name, connect := range map[string]func(queue string) (message.Subscriber, error){
		"Version2": func(q string) (message.Subscriber, error) {
			return amqp.NewSubscriber(version2(q), watermill.NopLogger{})
		},
		"Version3": func(q string) (message.Subscriber, error) {
			return amqp3.NewSubscriber(version3(q), watermill.NopLogger{})
		},
		"ParallelByKey": func(q string) (message.Subscriber, error) {
			return amqpmessage.ParallelByKey(version2(q), 2, uuid, nil)
		},
		"AMQPV3": func(q string) (message.Subscriber, error) { return amqpv3.ParallelByKey(version3(q), 2, uuid, nil) },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			wiringtest.RunShared(t, "Queue.GenerateName", func(t *testing.T, _, queue string) message.Subscriber {
				t.Helper()
				return closeLater(t, killtest.Must(connect(queue)))
			})
		})
	}

	for cause, change := range map[string]func(c *amqp.Config){
		"Queue.Exclusive":    func(*amqp.Config) {},
		"Queue.GenerateName": func(c *amqp.Config) { c.Queue.GenerateName = amqp.GenerateQueueNameConstant("") },
	} {
		t.Run(cause, func(t *testing.T) {
			t.Parallel()
			wiringtest.RunOwnQueue(t, cause, func(t *testing.T, _, queue string) message.Subscriber {
				t.Helper()
				c := version2(queue)
				c.Queue.Exclusive = true
				change(&c)
				return subscribe(t, c)
			})
		})
	}

	t.Run("QueuesWithDifferentEvents", func(t *testing.T) {
		t.Parallel()
		topic, store := wiringtest.NewTopic(), idempotencytest.NewMemStore()
		for queue, change := range map[string]func(c *amqp.Config){
			"europe":   func(c *amqp.Config) { c.QueueBind.GenerateRoutingKey = func(string) string { return "europe" } },
			"asia":     func(c *amqp.Config) { c.QueueBind.GenerateRoutingKey = func(string) string { return "asia" } },
			"exchange": func(c *amqp.Config) { c.Exchange.GenerateName = func(string) string { return topic + "2" } },
			"direct":   func(c *amqp.Config) { c.Exchange.GenerateName = func(string) string { return "" } },
			"replies": func(c *amqp.Config) {
				c.Exchange.GenerateName, c.Queue.Exclusive = func(string) string { return "" }, true
			},
		} {
			c := version2(topic + queue)
			c.Exchange.Type = "topic"
			change(&c)

			require.NoError(t, wiringtest.New(t, store).Add("ship", topic, subscribe(t, c)).Start(t), queue)
		}
	})

	// RabbitMQ gives each message to any of the queue's consumers, whichever binding it came through.
	t.Run("OneQueueOnTwoTopics", func(t *testing.T) {
		t.Parallel()
		orders, payments := wiringtest.NewTopic(), wiringtest.NewTopic()
		service := wiringtest.New(t, idempotencytest.NewMemStore()).
			Add("ship", orders, subscribe(t, version2(orders))).Add("bill", payments, subscribe(t, version2(orders)))

		err := service.Start(t)

		wiringtest.RequireRefusal(t, err, "only some of the events")
		require.NotContains(t, err.Error(), url, "the address has a password")
	})
}

// closeLater closes a subscriber that a refused router leaves open.
func closeLater(t *testing.T, subscriber message.Subscriber) message.Subscriber {
	t.Helper()
	t.Cleanup(func() { _ = subscriber.Close() })
	return subscriber
}
