// Command amqp runs the shipping service on RabbitMQ.
//
// In production, also give the queue a consumer-timeout policy, as in docs/guides/rabbitmq.md.
package main

import (
	"errors"
	"os"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp091 "github.com/rabbitmq/amqp091-go"

	"github.com/watermill-idempotency/idempotency/amqpmessage"
	"github.com/watermill-idempotency/idempotency/examples/shipping"
)

// concurrency is how many messages are processed at once. The database pool needs a connection for
// each, plus two to spare.
const concurrency = 3

func main() {
	shipping.Main(connect)
}

func connect(topic string, logger watermill.LoggerAdapter) (message.Publisher, message.Subscriber, error) {
	config := amqp.NewDurableQueueConfig(os.Getenv("IDEMPOTENCY_AMQP_URL"))
	config.Queue.Arguments = amqp091.Table{
		"x-queue-type":              "quorum",
		"x-single-active-consumer":  true, // keeps the order while old and new instances overlap
		"x-dead-letter-exchange":    "",
		"x-dead-letter-routing-key": topic + ".dead",
	}

	// Watermill's default marshaler fails on messages that a quorum queue has redelivered.
	config.Marshaler = amqpmessage.Marshaler{}

	// Declare both queues up front, since publishing to a missing queue fails.
	deadLetterErr := declareQueue(forDeadLetters(config), topic+".dead")
	topicErr := declareQueue(config, topic)
	if err := errors.Join(deadLetterErr, topicErr); err != nil {
		return nil, nil, err
	}

	publisher, err := amqpmessage.NewPublisher(config)
	if err != nil {
		return nil, nil, err
	}
	subscriber, err := amqpmessage.ParallelByKey(config, concurrency, orderID, logger)
	if err != nil {
		return nil, nil, err
	}
	return publisher, subscriber, nil
}

// orderID returns an event's ordering key. Events for the same order are processed in sequence,
// while different orders are processed concurrently.
func orderID(msg *message.Message) string {
	return string(msg.Payload)
}

// forDeadLetters configures a queue that keeps its messages no matter how often you read them.
func forDeadLetters(config amqp.Config) amqp.Config {
	// Use a high limit rather than -1 (unlimited), which RabbitMQ 3 treats as 0.
	config.Queue.Arguments = amqp091.Table{"x-queue-type": "quorum", "x-delivery-limit": 1_000_000_000}
	return config
}

func declareQueue(config amqp.Config, topic string) error {
	subscriber, err := amqp.NewSubscriber(config, watermill.NopLogger{})
	if err != nil {
		return err
	}
	defer func() { _ = subscriber.Close() }()

	return subscriber.SubscribeInitialize(topic)
}
