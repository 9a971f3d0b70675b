package brokertest

import (
	"strings"
	"testing"

	"github.com/IBM/sarama"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
)

// AwaitKafkaTopic makes Kafka create the topic, which may take longer than the publisher retries.
func AwaitKafkaTopic(t *testing.T, topic string) {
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
