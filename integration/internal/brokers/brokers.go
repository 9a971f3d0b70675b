// Package brokers connects services to the brokers of integration/services.
package brokers

import (
	"os"
	"strings"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp091 "github.com/rabbitmq/amqp091-go"

	"github.com/watermill-idempotency/idempotency/amqpmessage"
	"github.com/watermill-idempotency/idempotency/kafkamessage"
)

// AtOnce is how many messages of a topic are processed at once, by all instances of a service. Kafka topics have as many partitions.
const AtOnce = 12

// Broker makes clients.
type Broker struct {
	Publisher func() (message.Publisher, error)
	// Subscriber returns a consumer of a topic that has one or several instances.
	Subscriber func(topic string, instances int) (message.Subscriber, error)
}

// All are the brokers by name.
var All = map[string]Broker{
	"kafka": Kafka(AtOnce, AtOnce),
	"rabbitmq": {
		Publisher: func() (message.Publisher, error) { return amqpmessage.NewPublisher(amqpConfig()) },
		Subscriber: func(_ string, instances int) (message.Subscriber, error) {
			return amqpmessage.ParallelByKey(amqpConfig(), AtOnce/instances, uuid, nil)
		},
	},
}

// Kafka returns a broker whose topics have some partitions and whose events have different keys. All instances of a service process
// atOnce events at once. If that is 0, the subscriber is the one of watermill-kafka.
func Kafka(partitions int32, atOnce int) Broker {
	return Broker{
		Publisher: func() (message.Publisher, error) { return newKafkaPublisher(uuid) },
		Subscriber: func(topic string, instances int) (message.Subscriber, error) {
			config := kafka.SubscriberConfig{
				Brokers: kafkaAddresses(), Unmarshaler: kafka.DefaultMarshaler{}, ConsumerGroup: topic, OverwriteSaramaConfig: kafkaConfig(),
				InitializeTopicDetails: &sarama.TopicDetail{NumPartitions: partitions, ReplicationFactor: 1},
			}
			original, err := kafka.NewSubscriber(config, nil)
			if err != nil {
				return nil, err
			}
			if err := AwaitingLeaders(original).SubscribeInitialize(topic); err != nil || atOnce == 0 {
				return original, err
			}
			return kafkamessage.Parallel(config, atOnce/instances, nil)
		},
	}
}

func uuid(msg *message.Message) string { return msg.UUID }

func kafkaAddresses() []string { return strings.Split(os.Getenv("IDEMPOTENCY_KAFKA_BROKERS"), ",") }

func kafkaConfig() *sarama.Config {
	config := kafka.DefaultSaramaSubscriberConfig()
	config.Consumer.Offsets.Initial = sarama.OffsetOldest
	config.Consumer.Group.Session.Timeout = 2 * time.Second // how long a killed instance keeps its partitions
	config.Consumer.Group.Heartbeat.Interval = 500 * time.Millisecond
	config.Producer.Return.Successes = true
	config.Producer.RequiredAcks = sarama.WaitForAll
	return config
}

// QuorumQueue returns the arguments of a queue with a limit of deliveries. RabbitMQ 4 sets 20 by default, but a test may kill as many
// consumers of a message during one slow commit.
func QuorumQueue() amqp091.Table {
	return amqp091.Table{"x-queue-type": "quorum", "x-delivery-limit": int32(50)}
}

func amqpConfig() amqp.Config {
	config := amqp.NewDurableQueueConfig(os.Getenv("IDEMPOTENCY_AMQP_URL"))
	config.Queue.Arguments = QuorumQueue()
	config.Marshaler = amqpmessage.Marshaler{}
	return config
}
