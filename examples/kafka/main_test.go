package main

import (
	"strings"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/examples/internal/brokertest"
)

const variable = "IDEMPOTENCY_KAFKA_BROKERS"

func TestKafka(t *testing.T) {
	t.Parallel()
	brokertest.Run(t, variable, func(topic string, logger watermill.LoggerAdapter) (message.Publisher, message.Subscriber, error) {
		awaitLeaders(t, topic)
		return connect(topic, logger)
	})
}

// awaitLeaders makes Kafka create the topic, which may take longer than the publisher retries.
func awaitLeaders(t *testing.T, topic string) {
	t.Helper()
	client, err := sarama.NewClient(strings.Split(brokertest.Address(t, variable), ","), nil)
	require.NoError(t, err)
	require.Eventually(t, func() bool {
		partitions, err := client.Partitions(topic)
		for i := 0; i < len(partitions) && err == nil; i++ {
			_, err = client.GetOffset(topic, partitions[i], sarama.OffsetNewest)
		}
		return err == nil
	}, time.Minute, 20*time.Millisecond)
	require.NoError(t, client.Close())
}
