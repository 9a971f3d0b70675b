package kafkamessage_test

import (
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/kafkamessage"
)

func TestCloseDuringAnOutageDoesNotReconnect(t *testing.T) {
	t.Parallel()
	broker := sarama.NewMockBroker(t, 1)
	defer broker.Close()
	broker.SetHandlerByMap(map[string]sarama.MockResponse{
		"MetadataRequest": sarama.NewMockMetadataResponse(t).
			SetBroker(broker.Addr(), broker.BrokerID()).
			SetLeader("orders", 0, broker.BrokerID()),
		"FindCoordinatorRequest": sarama.NewMockFindCoordinatorResponse(t).
			SetError(sarama.CoordinatorGroup, "shipping", sarama.ErrGroupAuthorizationFailed),
	})

	network := &network{}
	config := kafka.DefaultSaramaSubscriberConfig()
	config.ApiVersionsRequest = false
	config.Consumer.Offsets.Initial = sarama.OffsetOldest
	config.Consumer.Group.Rebalance.Retry.Max = 0
	config.Metadata.Retry.Max = 0
	config.Net.Proxy.Enable = true
	config.Net.Proxy.Dialer = network

	logger := watermill.NewCaptureLogger()
	subscriber, err := kafkamessage.Parallel(kafka.SubscriberConfig{
		Brokers:               []string{broker.Addr()},
		ConsumerGroup:         "shipping",
		OverwriteSaramaConfig: config,
		ReconnectRetrySleep:   time.Hour,
	}, 1, logger)
	require.NoError(t, err)
	_, err = subscriber.Subscribe(t.Context(), "orders")
	require.NoError(t, err)
	await(t, func() bool { return logger.HasError(sarama.ErrGroupAuthorizationFailed) })
	dials := network.dials.Load()

	require.NoError(t, subscriber.Close())

	require.Equal(t, dials, network.dials.Load())
}
