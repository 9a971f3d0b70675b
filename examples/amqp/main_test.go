package main

import (
	"testing"

	"github.com/watermill-idempotency/idempotency/examples/internal/brokertest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
)

func TestRabbitMQ(t *testing.T) {
	t.Parallel()
	topic := brokertest.Run(t, servers.RabbitMQ, connect)
	brokertest.CheckKeepsDeadLetters(t, topic+".dead")
	brokertest.DeleteQueues(t, topic, topic+".dead")
}

func TestStartsOnNewAndExistingQueues(t *testing.T) {
	t.Parallel()
	brokertest.CheckConsumerTimeout(t, connect)
}

func TestRollingDeploymentKeepsTheOrder(t *testing.T) {
	t.Parallel()
	topic := brokertest.Deploy(t, servers.RabbitMQ, connect)
	brokertest.DeleteQueues(t, topic, topic+".dead")
}
