package brokers

import (
	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/amqpmessage"
	"github.com/watermill-idempotency/idempotency/internal/testkit/nettest"
	"github.com/watermill-idempotency/idempotency/kafkamessage"
)

// KeyMetadata holds the key of a message on a [KeyedBroker].
const KeyMetadata = "key"

// Group gets each message of its topics once, whatever other groups do.
type Group struct {
	Name   string
	AtOnce int

	// IsOrdered keeps the order of each key over all instances. Kafka always does that.
	IsOrdered bool
	// Network makes the connections to Kafka if it is not nil.
	Network *nettest.Network
}

// Subscriber can create its topics.
type Subscriber interface {
	message.Subscriber
	message.SubscribeInitializer
}

// KeyedBroker makes clients for messages with keys, and for topics with several groups.
type KeyedBroker struct {
	Publisher  func() (message.Publisher, error)
	Subscriber func(Group) (Subscriber, error)
}

// Keyed are the brokers by name.
var Keyed = map[string]KeyedBroker{
	"kafka": {
		Publisher: func() (message.Publisher, error) { return newKafkaPublisher(key) },
		Subscriber: func(group Group) (Subscriber, error) {
			config := kafkaConfig()
			if group.Network != nil {
				config.Net.Proxy.Enable, config.Net.Proxy.Dialer = true, group.Network
			}
			subscriber, err := kafkamessage.Parallel(kafka.SubscriberConfig{
				Brokers: kafkaAddresses(), Unmarshaler: kafka.DefaultMarshaler{}, ConsumerGroup: group.Name, OverwriteSaramaConfig: config,
				InitializeTopicDetails: &sarama.TopicDetail{NumPartitions: AtOnce, ReplicationFactor: 1},
			}, group.AtOnce, watermill.NewSlogLogger(nil))
			return AwaitingLeaders(subscriber), err
		},
	},
	"rabbitmq": {
		Publisher: func() (message.Publisher, error) { return amqpmessage.NewPublisher(fanOut(Group{})) },
		Subscriber: func(group Group) (Subscriber, error) {
			return amqpmessage.ParallelByKey(fanOut(group), group.AtOnce, key, watermill.NewSlogLogger(nil))
		},
	},
}

func key(msg *message.Message) string { return msg.Metadata.Get(KeyMetadata) }

// fanOut has an exchange for each topic, and a queue for each of its groups.
func fanOut(group Group) amqp.Config {
	queues := amqpConfig()
	config := amqp.NewDurablePubSubConfig(queues.Connection.AmqpURI, amqp.GenerateQueueNameTopicNameWithSuffix(group.Name))
	config.Marshaler, config.Queue.Arguments = queues.Marshaler, queues.Queue.Arguments
	if group.IsOrdered {
		config.Queue.Arguments["x-single-active-consumer"] = true
		// A strict order needs a queue without a limit, because a test may kill any number of consumers of a message.
		config.Queue.Arguments["x-delivery-limit"] = int32(-1)
	}
	return config
}
