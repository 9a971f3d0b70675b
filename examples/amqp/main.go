// Command amqp runs the shipping service on RabbitMQ. See docs/guides/rabbitmq.md.
package main

import (
	"os"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/amqpmessage"
	"github.com/watermill-idempotency/idempotency/examples/shipping"
)

func main() {
	shipping.Main(connect)
}

func connect(string, watermill.LoggerAdapter) (message.Publisher, message.Subscriber, error) {
	return amqpmessage.NewPubSub(amqpmessage.Config{URL: os.Getenv("IDEMPOTENCY_AMQP_URL")})
}
