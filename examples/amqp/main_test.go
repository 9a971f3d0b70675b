package main

import (
	"testing"

	amqp091 "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/examples/internal/brokertest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
)

func TestRabbitMQ(t *testing.T) {
	t.Parallel()
	deleteQueues(t, brokertest.Run(t, servers.RabbitMQ, connect))
}

func TestRollingDeploymentKeepsTheOrder(t *testing.T) {
	t.Parallel()
	deleteQueues(t, brokertest.Deploy(t, servers.RabbitMQ, connect))
}

func deleteQueues(t *testing.T, topic string) {
	t.Helper()
	conn, err := amqp091.Dial(servers.Address(t, servers.RabbitMQ))
	require.NoError(t, err)
	defer func() { require.NoError(t, conn.Close()) }()
	channel, err := conn.Channel()
	require.NoError(t, err)
	for _, queue := range []string{topic, topic + ".dead"} {
		_, err := channel.QueueDelete(queue, false, false, false)
		require.NoError(t, err)
	}
}
