// Command amqp runs the shipping service on RabbitMQ.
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

func main() { shipping.Main(connect) }

func connect(topic string, logger watermill.LoggerAdapter) (message.Publisher, message.Subscriber, error) {
	config := amqp.NewDurableQueueConfig(os.Getenv("IDEMPOTENCY_AMQP_URL"))
	config.Queue.Arguments = amqp091.Table{
		"x-queue-type":              "quorum",
		"x-single-active-consumer":  true, // keeps the order while old and new instances overlap
		"x-dead-letter-exchange":    "",
		"x-dead-letter-routing-key": topic + ".dead",
	}
	config.Consume.Arguments = amqp091.Table{"x-consumer-timeout": 86_400_000} // one day, since a timeout can reorder messages
	config.Marshaler = amqpmessage.Marshaler{}                                 // the default one refuses redelivered messages

	publisher, err := amqpmessage.NewPublisher(config)
	if err != nil {
		return nil, nil, err
	}
	orderID := func(msg *message.Message) string { return string(msg.Payload) }
	subscriber, err := amqpmessage.ParallelByKey(config, 3, orderID, logger) // the pool needs a connection for each, and one more
	if err != nil {
		return nil, nil, err
	}
	return publisher, subscriber, errors.Join(declareQueue(forDeadLetters(config), topic+".dead"), subscriber.SubscribeInitialize(topic))
}

// forDeadLetters configures a queue that keeps its messages no matter how often you read them.
func forDeadLetters(config amqp.Config) amqp.Config {
	config.Queue.Arguments = amqp091.Table{"x-queue-type": "quorum", "x-delivery-limit": 1_000_000_000} // -1 means 0 on RabbitMQ 3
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
