// Command kafka runs the shipping service on Kafka.
package main

import (
	"os"
	"strings"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/examples/shipping"
	"github.com/watermill-idempotency/idempotency/kafkamessage"
)

// concurrency is how many events are processed at once. Each needs a database connection, and
// pgxpool allows at least four by default.
const concurrency = 3

func main() {
	shipping.Main(connect)
}

func connect(topic string, logger watermill.LoggerAdapter) (message.Publisher, message.Subscriber, error) {
	brokers := strings.Split(os.Getenv("IDEMPOTENCY_KAFKA_BROKERS"), ",")

	publisher, err := kafka.NewPublisher(kafka.PublisherConfig{
		Brokers:               brokers,
		Marshaler:             kafka.NewWithPartitioningMarshaler(orderID),
		OverwriteSaramaConfig: producerConfig(),
	}, logger)
	if err != nil {
		return nil, nil, err
	}

	subscriber, err := kafkamessage.Parallel(kafka.SubscriberConfig{
		Brokers:       brokers,
		Unmarshaler:   kafka.DefaultMarshaler{},
		ConsumerGroup: "shipping-" + topic,
	}, concurrency, logger)
	if err != nil {
		return nil, nil, err
	}
	return publisher, subscriber, nil
}

// orderID returns an event's record key. Events for the same order are processed in sequence, while
// different orders are processed concurrently.
func orderID(_ string, msg *message.Message) (string, error) {
	return string(msg.Payload), nil
}

func producerConfig() *sarama.Config {
	config := kafka.DefaultSaramaSyncPublisherConfig()

	// This protocol version works with Kafka 2.8 and later, including Kafka 4.
	config.Version = sarama.V2_8_0_0

	// The default waits for only one replica, so an event is lost if that replica fails.
	config.Producer.RequiredAcks = sarama.WaitForAll

	// An event may have fit within Kafka's size limit only because it was compressed. These
	// settings let its dead letter fit too.
	config.Producer.Compression = sarama.CompressionZSTD
	config.Producer.MaxMessageBytes = 64 << 20

	return config
}
