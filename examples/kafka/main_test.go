package main

import (
	"strings"
	"testing"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/examples/internal/brokertest"
	"github.com/watermill-idempotency/idempotency/examples/shipping"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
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
		awaitLeaders(t, topic)
		return connect(topic, logger)
	}
}

// awaitLeaders makes Kafka create the topic, which may take longer than the publisher retries.
func awaitLeaders(t *testing.T, topic string) {
	t.Helper()
	client, err := sarama.NewClient(strings.Split(servers.Address(t, servers.Kafka), ","), nil)
	require.NoError(t, err)
	await.True(t, func() bool {
		partitions, err := client.Partitions(topic)
		for i := 0; i < len(partitions) && err == nil; i++ {
			_, err = client.GetOffset(topic, partitions[i], sarama.OffsetNewest)
		}
		return err == nil
	}, "Kafka does not serve the topic")
	require.NoError(t, client.Close())
}
