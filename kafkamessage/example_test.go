package kafkamessage_test //nolint:testableexamples // The example needs Kafka, so TestExample checks its output.

import (
	"cmp"
	"context"
	"fmt"
	"log"
	"os"
	"strings"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/kafkamessage"
)

// This example processes two orders concurrently while keeping each order's events in sequence.
//
// Set IDEMPOTENCY_KAFKA_BROKERS to your broker, such as localhost:9092. If Kafka doesn't create topics automatically,
// create example-orders first or set EXAMPLE_TOPIC to an empty topic. The example prints:
//
//	map[order-1:[placed paid] order-2:[placed paid]]
func Example() {
	brokers := strings.Split(os.Getenv("IDEMPOTENCY_KAFKA_BROKERS"), ",")
	topic := cmp.Or(os.Getenv("EXAMPLE_TOPIC"), "example-orders")

	producer := kafka.DefaultSaramaSyncPublisherConfig()
	producer.Version = sarama.V2_8_0_0
	producer.Producer.RequiredAcks = sarama.WaitForAll
	publisher, err := kafka.NewPublisher(kafka.PublisherConfig{
		Brokers: brokers,
		// The order ID becomes the record key, which Parallel uses as the ordering key.
		Marshaler: kafka.NewWithPartitioningMarshaler(func(_ string, msg *message.Message) (string, error) {
			return msg.Metadata.Get("order_id"), nil
		}),
		OverwriteSaramaConfig: producer,
	}, nil)
	check(err)

	for _, status := range []string{"placed", "paid"} {
		for _, order := range []string{"order-1", "order-2"} {
			msg := message.NewMessage(watermill.NewUUID(), []byte(status))
			msg.Metadata.Set("order_id", order)
			check(publisher.Publish(topic, msg))
		}
	}

	subscriber, err := kafkamessage.Parallel(kafka.SubscriberConfig{
		Brokers:       brokers,
		Unmarshaler:   kafka.DefaultMarshaler{},
		ConsumerGroup: "shipping-" + topic,
	}, 16, watermill.NewSlogLogger(nil))
	check(err)

	router := message.NewDefaultRouter(nil)
	// In a real service, install the idempotency middleware here, since Kafka can redeliver an event.
	processed := make(chan *message.Message, 4)
	router.AddConsumerHandler("ship", topic, subscriber, func(msg *message.Message) error {
		processed <- msg
		return nil
	})
	go func() { check(router.Run(context.Background())) }()
	<-router.Running()

	history := map[string][]string{}
	for range 4 {
		msg := <-processed
		order := msg.Metadata.Get("order_id")
		history[order] = append(history[order], string(msg.Payload))
	}
	check(router.Close())
	check(publisher.Close())
	fmt.Println(history)
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
