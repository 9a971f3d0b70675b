package kafkamessage

import (
	"reflect"
	"slices"
	"sync"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
)

// eagerStrategy wraps a balance strategy to turn off cooperative rebalancing and to make the
// strategy safe for concurrent use.
//
// A cooperative rebalance revokes a partition only by closing its channel, which a busy consumer
// isn't reading. A strategy asks Sarama for such rebalances through its SupportedProtocols
// method, so the wrapper hides that method. The strategy keeps its name, so that cooperative
// members still accept this one into their group.
type eagerStrategy struct {
	sarama.BalanceStrategy
}

// planMu guards the maps that sticky strategies modify while planning. It's global because all the
// subscriptions made from one config share a strategy, and each of them may be its group's leader.
var planMu sync.Mutex

// Plan implements [sarama.BalanceStrategy].
func (s eagerStrategy) Plan(
	members map[string]sarama.ConsumerGroupMemberMetadata,
	topics map[string][]int32,
) (sarama.BalanceStrategyPlan, error) {
	planMu.Lock()
	defer planMu.Unlock()

	return s.BalanceStrategy.Plan(members, topics)
}

// overrideStrategies wraps the config's balance strategies where necessary, and returns the changes
// to log.
func overrideStrategies(config *sarama.Config) watermill.LogFields {
	const reason = "eager instead of cooperative, so that partitions can move while handlers are busy"
	rebalance := &config.Consumer.Group.Rebalance

	changes := watermill.LogFields{}
	if isCooperative(rebalance.Strategy) {
		changes["Consumer.Group.Rebalance.Strategy"] = reason
	}
	if slices.ContainsFunc(rebalance.GroupStrategies, isCooperative) {
		changes["Consumer.Group.Rebalance.GroupStrategies"] = reason
	}

	rebalance.Strategy = wrapStrategy(rebalance.Strategy)

	// The slice is still shared with the user's config, so don't modify it in place.
	rebalance.GroupStrategies = slices.Clone(rebalance.GroupStrategies)
	for i, strategy := range rebalance.GroupStrategies {
		rebalance.GroupStrategies[i] = wrapStrategy(strategy)
	}
	return changes
}

// isCooperative reports whether a strategy can ask for cooperative rebalances.
func isCooperative(strategy sarama.BalanceStrategy) bool {
	_, ok := strategy.(sarama.RebalanceProtocolBalanceStrategy)
	return ok
}

// wrapStrategy returns an [eagerStrategy] in place of a cooperative or sticky strategy, and any
// other strategy unchanged.
func wrapStrategy(strategy sarama.BalanceStrategy) sarama.BalanceStrategy {
	if isCooperative(strategy) {
		return eagerStrategy{BalanceStrategy: strategy}
	}

	sticky := sarama.NewBalanceStrategySticky()
	if reflect.TypeOf(strategy) == reflect.TypeOf(sticky) {
		// Wrap a new instance, because consumers outside this package may use the original without
		// locking planMu.
		return eagerStrategy{BalanceStrategy: sticky}
	}
	return strategy
}
