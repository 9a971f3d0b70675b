package kafkamessage_test

import (
	"strings"
	"testing"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
)

func TestAStaticMemberReadsTwoTopics(t *testing.T) {
	t.Parallel()
	for name, id := range map[string]string{"Short": "pod-0", "Longest": strings.Repeat("p", 249)} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			orders, refunds := newTopic(t, 1), newTopic(t, 1)
			orders.publish("order1")
			refunds.publish("refund1")
			config := *orders.config
			config.Version, config.Consumer.Group.InstanceId = sarama.V2_8_0_0, id
			orders.config = &config
			subscriber := orders.subscriber(4)

			require.Equal(t, []string{"order1"}, take(t, 1, orders.subscribe(subscriber)))
			require.Equal(t, []string{"refund1"}, take(t, 1, refunds.subscribe(subscriber)))

			groups, err := orders.admin.DescribeConsumerGroups([]string{orders.name})
			require.NoError(t, err)
			require.Len(t, groups[0].Members, 2)
		})
	}
}

func TestAPartitionOfAnotherTopicIsNotDelivered(t *testing.T) {
	t.Parallel()
	orders, refunds := newTopic(t, 1), newTopic(t, 1)
	orders.publish("order1")
	refunds.publish("refund1")
	orders.config.Consumer.Group.Rebalance.GroupStrategies = []sarama.BalanceStrategy{&misassigning{sarama.NewBalanceStrategyRange(), refunds.name}}
	subscriber := orders.subscriber(4)

	require.Equal(t, []string{"order1"}, take(t, 1, orders.subscribe(subscriber)))

	require.NoError(t, subscriber.Close())
	require.Len(t, orders.logged("partitions from another topic"), 1)
}

// misassigning assigns the wrong topic once.
type misassigning struct {
	sarama.BalanceStrategy
	wrong string
}

func (m *misassigning) Plan(members map[string]sarama.ConsumerGroupMemberMetadata, topics map[string][]int32) (sarama.BalanceStrategyPlan, error) {
	plan, err := m.BalanceStrategy.Plan(members, topics)
	for member := range plan {
		if m.wrong != "" {
			plan[member], m.wrong = map[string][]int32{m.wrong: {0}}, ""
		}
	}
	return plan, err
}

func TestTwoHandlersInOneGroupAreLogged(t *testing.T) {
	t.Parallel()
	topic, other := newTopic(t, 1), newTopic(t, 1)
	closed, first, second, otherGroup := topic.subscriber(1), topic.subscriber(1), topic.subscriber(1), other.subscriber(1)
	topic.subscribe(closed)
	require.NoError(t, closed.Close())

	other.subscribe(first)
	all := []message.Subscriber{first, first, second, otherGroup}
	for _, subscriber := range all {
		topic.subscribe(subscriber)
	}

	for _, subscriber := range all {
		require.NoError(t, subscriber.Close())
	}
	require.Len(t, topic.logged("its own ConsumerGroup"), 2)
	require.Empty(t, other.logged("its own ConsumerGroup"))
}

func TestAHeldTopicStopsNoOther(t *testing.T) {
	t.Parallel()
	orders, payments := newTopic(t, 1), newTopic(t, 1)
	subscriber := orders.subscriber(4)
	held, healthy := orders.subscribe(subscriber), payments.subscribe(subscriber)
	orders.publish("a1")
	payments.publish("a1")
	take(t, 1, held)
	take(t, 1, healthy)
	orders.publish(series(1, "b", "c", "d", "e", "f", "g")...)
	for range 3 {
		receive(t, held)
	}

	payments.publish(series(50, "p")...)

	require.Equal(t, series(50, "p"), take(t, 50, healthy))
	select {
	case <-held:
		require.Fail(t, "the held topic has left no database connection for the other")
	default:
	}
}

// The keys a, c and e belong to one partition, and b to the other.
func TestAHeldPartitionStopsNoOther(t *testing.T) {
	t.Parallel()
	topic := newTopic(t, 2)
	topic.publish("a1", "c1", "e1")
	messages := topic.subscribe(topic.subscriber(2))
	receive(t, messages)
	receive(t, messages)

	topic.publish(series(50, "b")...)

	require.Equal(t, series(50, "b"), take(t, 50, messages))
}
