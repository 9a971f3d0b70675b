package kafkamessage

import (
	"cmp"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"sync"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
)

// These replace defaults of Sarama.
const (
	// refreshFrequency drives two timers of Sarama, so a new partition waits for up to twice as long.
	refreshFrequency = 20 * time.Second

	// channelBufferSize counts the events that Sarama keeps ready for each partition, whatever their size.
	channelBufferSize = 16
)

// withDefaults leaves the user's Sarama configuration as it is, and returns a copy.
func withDefaults(config kafka.SubscriberConfig, logger watermill.LoggerAdapter) kafka.SubscriberConfig {
	own := config.OverwriteSaramaConfig
	if own == nil {
		own = kafka.DefaultSaramaSubscriberConfig()
		// This is the oldest version that Kafka 4 supports.
		own.Version = sarama.V2_1_0_0
		own.Consumer.Offsets.Initial = sarama.OffsetOldest
	}
	changed := *own
	if differences := adapt(&changed); len(differences) > 0 {
		logger.Info("kafkamessage: some settings of Sarama differ from those that kafka.NewSubscriber would use", differences)
	}
	config.OverwriteSaramaConfig = &changed

	config.NackResendSleep = cmp.Or(config.NackResendSleep, 100*time.Millisecond)
	config.ReconnectRetrySleep = cmp.Or(config.ReconnectRetrySleep, time.Second)
	if config.Unmarshaler == nil {
		config.Unmarshaler = kafka.DefaultMarshaler{}
	}
	if config.OTELEnabled && config.Tracer == nil { //nolint:staticcheck // users may still set it
		config.Tracer = kafka.NewOTELSaramaTracer()
	}
	return config
}

// adapt changes the settings that do not suit the subscriber, and describes each change.
func adapt(c *sarama.Config) watermill.LogFields {
	defaults, differences := sarama.NewConfig(), watermill.LogFields{}
	if c.Consumer.IsolationLevel != sarama.ReadCommitted {
		c.Consumer.IsolationLevel = sarama.ReadCommitted
		differences["Consumer.IsolationLevel"] = "ReadCommitted, to skip aborted transactions"
	}
	if !c.Consumer.Offsets.AutoCommit.Enable {
		c.Consumer.Offsets.AutoCommit.Enable = true
		differences["Consumer.Offsets.AutoCommit.Enable"] = "true, to commit finished events at intervals"
	}
	if !c.Consumer.Return.Errors {
		c.Consumer.Return.Errors = true
		differences["Consumer.Return.Errors"] = "true, to log them"
	}
	if c.Metadata.RefreshFrequency == defaults.Metadata.RefreshFrequency {
		c.Metadata.RefreshFrequency = refreshFrequency
		differences["Metadata.RefreshFrequency"] = fmt.Sprint(refreshFrequency, ", to find new partitions")
	}
	if c.ChannelBufferSize == defaults.ChannelBufferSize {
		c.ChannelBufferSize = channelBufferSize
		differences["ChannelBufferSize"] = fmt.Sprint(channelBufferSize, ", to save memory")
	}
	if c.Consumer.Fetch.Max > 0 {
		c.Consumer.Fetch.Max = 0
		differences["Consumer.Fetch.Max"] = "0, because Sarama skips events that do not fit"
	}
	if c.MetricRegistry == nil {
		c.MetricRegistry = defaults.MetricRegistry
		differences["MetricRegistry"] = "a new one, because Sarama panics without it"
	}
	if c.Consumer.Group.InstanceId != "" {
		differences["Consumer.Group.InstanceId"] = "with the topic appended, because each topic has its own member"
	}

	makeEager := func(setting string, strategy *sarama.BalanceStrategy) {
		if *strategy != nil && reflect.ValueOf(*strategy).MethodByName("SupportedProtocols").IsValid() {
			*strategy = eager{*strategy}
			differences[setting] = "not cooperative, so that partitions move while handlers are busy"
		} else if sticky := sarama.NewBalanceStrategySticky(); reflect.TypeOf(*strategy) == reflect.TypeOf(sticky) {
			// Consumers of other packages may use the original without the lock.
			*strategy = eager{sticky}
		}
	}
	rebalance := &c.Consumer.Group.Rebalance
	makeEager("Consumer.Group.Rebalance.Strategy", &rebalance.Strategy)
	rebalance.GroupStrategies = slices.Clone(rebalance.GroupStrategies)
	for i := range rebalance.GroupStrategies {
		makeEager("Consumer.Group.Rebalance.GroupStrategies", &rebalance.GroupStrategies[i])
	}
	return differences
}

// eager hides the method SupportedProtocols, with which a strategy asks Sarama 1.61 for cooperative rebalances. Those revoke a
// partition only by closing its channel, which a busy consumer does not read. The name stays, so cooperative members accept this one.
type eager struct{ sarama.BalanceStrategy }

// planning guards the maps in which sticky strategies plan. All subscriptions share a strategy, and each may lead its group.
var planning sync.Mutex

// Plan implements [sarama.BalanceStrategy].
func (e eager) Plan(members map[string]sarama.ConsumerGroupMemberMetadata, topics map[string][]int32) (sarama.BalanceStrategyPlan, error) {
	planning.Lock()
	defer planning.Unlock()
	return e.BalanceStrategy.Plan(members, topics)
}

func validate(config kafka.SubscriberConfig, n int) error {
	var errs []error
	if n < 1 {
		errs = append(errs, fmt.Errorf("%d events at once; use 1 or more", n))
	}
	if config.ConsumerGroup == "" {
		errs = append(errs, errors.New("no ConsumerGroup; set the name of the service"))
	}
	if config.OverwriteSaramaConfig.Consumer.Offsets.Initial != sarama.OffsetOldest {
		errs = append(errs, errors.New("OffsetNewest can lose events; set Consumer.Offsets.Initial to sarama.OffsetOldest, "+
			"and to skip old events, first run kafka-consumer-groups.sh --reset-offsets --to-current"))
	}
	if proxy := config.OverwriteSaramaConfig.Net.Proxy; proxy.Enable && proxy.Dialer == nil {
		errs = append(errs, errors.New("the proxy has no dialer; set Net.Proxy.Dialer"))
	}
	return errors.Join(append(errs, config.OverwriteSaramaConfig.Validate())...)
}
