package kafkamessage_test

import (
	"testing"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/stretchr/testify/require"
)

func TestUnusualSettingsLoseNoEvent(t *testing.T) {
	t.Parallel()
	topic := newTopic(t, 2)
	events := series(3, "a", "b", "c", "d")
	topic.publish(events...)
	config := *topic.config
	config.MetricRegistry = nil
	config.Consumer.Fetch.Default, config.Consumer.Fetch.Max = 10, 10
	config.Consumer.MaxWaitTime /= 50
	config.Consumer.Group.Rebalance.GroupStrategies = []sarama.BalanceStrategy{sarama.NewBalanceStrategySticky()}

	messages := topic.subscribe(topic.subscriber(2, func(c *kafka.SubscriberConfig) { c.OverwriteSaramaConfig = &config }))

	require.ElementsMatch(t, events, take(t, len(events), messages))
}
