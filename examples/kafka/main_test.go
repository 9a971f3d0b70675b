package main

import (
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/examples/internal/brokertest"
	"github.com/watermill-idempotency/idempotency/examples/shipping"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
)

func TestKafka(t *testing.T) {
	t.Parallel()
	brokertest.Run(t, servers.Kafka, connectWhenServed(t))
}

func TestRollingDeploymentKeepsTheOrder(t *testing.T) {
	t.Parallel()
	brokertest.Deploy(t, servers.Kafka, connectWhenServed(t))
}

func connectWhenServed(t *testing.T) shipping.Connect {
	t.Helper()
	return func(topic string, logger watermill.LoggerAdapter) (message.Publisher, message.Subscriber, error) {
		brokertest.AwaitKafkaTopic(t, topic)
		return connect(topic, logger)
	}
}
