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

func main() { shipping.Main(connect) }

func connect(topic string, logger watermill.LoggerAdapter) (message.Publisher, message.Subscriber, error) {
	brokers := strings.Split(os.Getenv("IDEMPOTENCY_KAFKA_BROKERS"), ",")

	producer := kafka.DefaultSaramaSyncPublisherConfig()
	producer.Version = sarama.V2_8_0_0                 // the adapter's default is too old for Kafka 4
	producer.Producer.RequiredAcks = sarama.WaitForAll // by default, an event is lost with the one replica that has it
	// A dead letter must fit, even if only compression let its event pass Kafka's limit.
	producer.Producer.Compression, producer.Producer.MaxMessageBytes = sarama.CompressionZSTD, 64<<20
	publisher, err := kafka.NewPublisher(kafka.PublisherConfig{
		Brokers:               brokers,
		Marshaler:             kafka.NewWithPartitioningMarshaler(orderOf),
		OverwriteSaramaConfig: producer,
	}, logger)
	if err != nil {
		return nil, nil, err
	}

	subscriber, err := kafkamessage.Parallel(kafka.SubscriberConfig{
		Brokers:       brokers,
		Unmarshaler:   kafka.DefaultMarshaler{},
		ConsumerGroup: "shipping-" + topic,
	}, 3, logger) // pgxpool opens four connections or more
	return publisher, subscriber, err
}

// orderOf returns the key of an event. Events of one order stay in order, and those of different orders are processed at once.
func orderOf(_ string, msg *message.Message) (string, error) { return string(msg.Payload), nil }
