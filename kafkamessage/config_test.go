package kafkamessage

import (
	"maps"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/stretchr/testify/require"
)

// A new field of either configuration must be added to one of these lists.
var (
	asInTheAdapter = strings.Fields(`
		Brokers Unmarshaler OverwriteSaramaConfig NackResendSleep ReconnectRetrySleep InitializeTopicDetails OTELEnabled Tracer
		Admin Net Producer ClientID RackID ApiVersionsRequest Version MetricRegistry
		Metadata.Retry Metadata.Full Metadata.Timeout Metadata.AllowAutoTopicCreation Metadata.SingleFlight
		Consumer.Retry Consumer.Fetch Consumer.MaxWaitTime Consumer.MaxProcessingTime Consumer.Interceptors
		Consumer.Group.Session Consumer.Group.Heartbeat Consumer.Group.Member Consumer.Group.ResetInvalidOffsets
		Consumer.Group.Rebalance.Timeout Consumer.Group.Rebalance.Retry
		Consumer.Offsets.CommitInterval Consumer.Offsets.AutoCommit.Interval Consumer.Offsets.Retention Consumer.Offsets.Retry`)
	validated = []string{"ConsumerGroup", "Consumer.Offsets.Initial"}
	logged    = strings.Fields(`
		ChannelBufferSize Metadata.RefreshFrequency Consumer.IsolationLevel Consumer.Return.Errors Consumer.Offsets.AutoCommit.Enable
		Consumer.Group.InstanceId Consumer.Group.Rebalance.Strategy Consumer.Group.Rebalance.GroupStrategies`)
)

// cooperative has the method by which Sarama 1.61 knows a cooperative strategy.
type cooperative struct{ sarama.BalanceStrategy }

func (cooperative) SupportedProtocols() {}

func TestEachSettingWorksOrIsLogged(t *testing.T) {
	t.Parallel()
	own, logger, strategy := sarama.NewConfig(), watermill.NewCaptureLogger(), cooperative{sarama.NewBalanceStrategySticky()}
	own.Consumer.Offsets.AutoCommit.Enable, own.Consumer.Group.InstanceId = false, "pod-0"
	own.Consumer.Group.Rebalance.Strategy = strategy
	own.Consumer.Group.Rebalance.GroupStrategies = []sarama.BalanceStrategy{strategy}
	own.Producer.Partitioner = nil // functions cannot be compared
	given := kafka.SubscriberConfig{OverwriteSaramaConfig: own, Unmarshaler: broken{}, NackResendSleep: kafka.NoSleep, ReconnectRetrySleep: time.Hour}

	used := withDefaults(given, logger)

	require.ElementsMatch(t, logged, slices.Collect(maps.Keys(logger.Captured()[watermill.InfoLogLevel][0].Fields)))
	changed := used.OverwriteSaramaConfig
	used.OverwriteSaramaConfig = own
	audit(t, "", reflect.ValueOf(given), reflect.ValueOf(used))
	audit(t, "", reflect.ValueOf(*own), reflect.ValueOf(*changed))
	require.Equal(t, refreshFrequency, changed.Metadata.RefreshFrequency)
	require.Equal(t, channelBufferSize, changed.ChannelBufferSize)
	require.Equal(t, eager{strategy}, changed.Consumer.Group.Rebalance.GroupStrategies[0])
	require.Equal(t, strategy, own.Consumer.Group.Rebalance.GroupStrategies[0])
}

func audit(t *testing.T, prefix string, given, used reflect.Value) {
	t.Helper()
	for i := range given.NumField() {
		switch name := prefix + given.Type().Field(i).Name; {
		case slices.Contains(logged, name):
		case slices.Contains(asInTheAdapter, name) || slices.Contains(validated, name):
			require.Equal(t, given.Field(i).Interface(), used.Field(i).Interface(), name)
		case given.Field(i).Kind() == reflect.Struct:
			audit(t, name+".", given.Field(i), used.Field(i))
		default:
			t.Errorf("%s is in no list; make it work as in watermill-kafka, or log that it does not", name)
		}
	}
}

func TestChosenSettingsAreKept(t *testing.T) {
	t.Parallel()
	own := kafka.DefaultSaramaSubscriberConfig()
	own.Consumer.IsolationLevel, own.ChannelBufferSize, own.Metadata.RefreshFrequency = sarama.ReadCommitted, 1000, time.Hour

	require.Empty(t, adapt(own))
}
