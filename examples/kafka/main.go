// Command kafka runs the shipping service on Kafka. See docs/guides/kafka.md.
package main

import (
	"os"
	"strings"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/examples/shipping"
	"github.com/watermill-idempotency/idempotency/kafkamessage"
)

func main() {
	shipping.Main(connect)
}

func connect(string, watermill.LoggerAdapter) (message.Publisher, message.Subscriber, error) {
	return kafkamessage.NewPubSub(kafkamessage.Config{Brokers: strings.Split(os.Getenv("IDEMPOTENCY_KAFKA_BROKERS"), ",")})
}
