package kafka_test

import (
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/shoptest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/nettest"
	"github.com/watermill-idempotency/idempotency/kafkamessage"
)

// With -race, this fails on Sarama before 1.50, whose fetches race with a reconnect.
func TestEventsArriveAfterManyLostConnections(t *testing.T) {
	t.Parallel()
	s, k := setupKafka(t, func(p *shoptest.Place) { p.Partitions = 12 })
	config, network := k.config(), &nettest.Network{}
	config.Net.Proxy.Enable, config.Net.Proxy.Dialer = true, network
	// Short pauses let Sarama fetch and reconnect between two cuts.
	const pause = 5 * time.Millisecond
	group := &config.Consumer.Group
	config.Consumer.MaxWaitTime, config.Consumer.Retry.Backoff, config.Metadata.Retry.Backoff = pause, pause, pause
	group.Heartbeat.Interval, group.Rebalance.Retry.Backoff = pause, pause
	// Kafka waits this long for a member whose connection broke while it joined.
	group.Session.Timeout, group.Rebalance.Timeout = 2*time.Second, 2*time.Second
	subscriber, err := kafkamessage.Parallel(kafka.SubscriberConfig{
		Brokers: k.brokers, ConsumerGroup: s.Orders, OverwriteSaramaConfig: config, ReconnectRetrySleep: pause,
	}, 4, nil)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, subscriber.Close()) })
	messages, err := subscriber.Subscribe(t.Context(), s.Orders)
	require.NoError(t, err)
	take := func() string {
		msg := await.Receive(t, messages)
		msg.Ack()
		return msg.UUID
	}
	s.Order(t, "1")
	take()

	for lost, began := 0, time.Now(); lost < 300; <-time.After(4 * pause) {
		lost += network.Cut()
		require.Less(t, time.Since(began), await.Patience, "the subscriber does not reconnect")
	}
	s.Order(t, "2")

	// The first event is redelivered if no commit got through.
	await.Value(t, "2", take)
}
