package brokers

import (
	"errors"
	"os"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp091 "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/amqpmessage"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
	"github.com/watermill-idempotency/idempotency/kafkamessage"
)

// PubSub is a broker for services that call NewPubSub. The publisher of [Keyed] can send them events.
type PubSub struct {
	// New calls NewPubSub.
	New func() (message.Publisher, message.Subscriber, error)

	// Prepare creates a topic. When the test ends, it deletes the topic and any queues of the
	// subscriber IDs.
	Prepare func(t *testing.T, topic string, subscriberIDs ...string)

	// consumers returns the number of active consumers of a subscriber ID's group or queue, or missing.
	consumers func(t *testing.T, topic, subscriberID string) int

	hasSingleActiveConsumer bool
}

// missing is the number of consumers of a group or queue that doesn't exist.
const missing = -1

// PubSubs are the brokers by name.
var PubSubs = map[string]PubSub{
	"kafka": {New: newKafkaPubSub, Prepare: prepareKafkaTopic, consumers: groupMembers},
	"rabbitmq": {
		New: func() (message.Publisher, message.Subscriber, error) {
			return amqpmessage.NewPubSub(amqpmessage.Config{URL: os.Getenv(string(servers.RabbitMQ))})
		},
		Prepare:                 prepareExchange,
		consumers:               queueConsumers,
		hasSingleActiveConsumer: true,
	},
}

// Exists reports whether a subscriber ID has a group or queue.
func (p PubSub) Exists(t *testing.T, topic, subscriberID string) bool {
	return p.consumers(t, topic, subscriberID) != missing
}

// AwaitConsumers waits until so many instances use a subscriber ID's group or queue. RabbitMQ
// doesn't count those that stand by.
func (p PubSub) AwaitConsumers(t *testing.T, topic, subscriberID string, instances int) {
	if p.hasSingleActiveConsumer {
		instances = min(instances, 1)
	}
	await.Value(t, instances, func() int { return p.consumers(t, topic, subscriberID) }, "the consumers of %s", subscriberID)
}

func newKafkaPubSub() (message.Publisher, message.Subscriber, error) {
	// By default, a killed instance would keep its partitions for ten seconds.
	shortenSessions := func(config *sarama.Config) {
		config.Consumer.Group.Session.Timeout = 2 * time.Second
		config.Consumer.Group.Heartbeat.Interval = 200 * time.Millisecond
	}
	return kafkamessage.NewPubSub(kafkamessage.Config{Brokers: kafkaAddresses(), Configure: shortenSessions})
}

func prepareKafkaTopic(t *testing.T, topic string, _ ...string) {
	admin := newKafkaAdmin(t)
	require.NoError(t, admin.CreateTopic(topic, &sarama.TopicDetail{NumPartitions: 3, ReplicationFactor: 1}, false))
	t.Cleanup(func() { require.NoError(t, errors.Join(admin.DeleteTopic(topic), admin.Close())) })
	require.NoError(t, AwaitLeaders(topic))
}

func groupMembers(t *testing.T, _, group string) int {
	admin := newKafkaAdmin(t)
	defer func() { _ = admin.Close() }()

	groups, err := admin.DescribeConsumerGroups([]string{group})
	require.NoError(t, err)
	if groups[0].State == "Dead" {
		return missing
	}
	return len(groups[0].Members)
}

func newKafkaAdmin(t *testing.T) sarama.ClusterAdmin {
	servers.Address(t, servers.Kafka)
	config := kafkaConfig()
	config.Admin.Timeout = await.Patience

	admin, err := sarama.NewClusterAdmin(kafkaAddresses(), config)
	require.NoError(t, err)
	return admin
}

func prepareExchange(t *testing.T, topic string, subscriberIDs ...string) {
	require.NoError(t, withChannel(t, func(channel *amqp091.Channel) error {
		return channel.ExchangeDeclare(topic, "fanout", true, false, false, false, nil)
	}))

	t.Cleanup(func() {
		require.NoError(t, withChannel(t, func(channel *amqp091.Channel) error {
			errs := []error{channel.ExchangeDelete(topic, false, false)}
			for _, id := range subscriberIDs {
				_, queueErr := channel.QueueDelete(topic+"_"+id, false, false, false)
				_, deadLettersErr := channel.QueueDelete(id+".dead_"+id, false, false, false)
				errs = append(errs, queueErr, deadLettersErr, channel.ExchangeDelete(id+".dead", false, false))
			}
			return errors.Join(errs...)
		}))
	})
}

func queueConsumers(t *testing.T, topic, subscriberID string) int {
	var queue amqp091.Queue
	err := withChannel(t, func(channel *amqp091.Channel) (err error) {
		queue, err = channel.QueueDeclarePassive(topic+"_"+subscriberID, true, false, false, false, nil)
		return err
	})
	if refusal, ok := errors.AsType[*amqp091.Error](err); ok && refusal.Code == amqp091.NotFound {
		return missing
	}
	require.NoError(t, err)
	return queue.Consumers
}

func withChannel(t *testing.T, use func(channel *amqp091.Channel) error) error {
	conn, err := amqp091.Dial(servers.Address(t, servers.RabbitMQ))
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()

	channel, err := conn.Channel()
	if err != nil {
		return err
	}
	return use(channel)
}
