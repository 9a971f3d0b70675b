package kafkamessage_test

import (
	"strconv"
	"sync"
	"testing"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
)

// With watermill-kafka, the whole group waits until the handler has succeeded or the rebalance times out.
func TestHandlersDoNotHoldUpARebalance(t *testing.T) {
	t.Parallel()
	for name, handle := range map[string]func(msg *message.Message){
		"Failing": func(msg *message.Message) { msg.Nack() },
		"Hanging": func(*message.Message) {},
	} {
		for _, n := range []int{1, 4} {
			t.Run(name+strconv.Itoa(n), func(t *testing.T) {
				t.Parallel()
				topic := newTopic(t, 2)
				topic.config.Consumer.Group.Rebalance.Timeout = 10 * patience // nobody waits for it
				topic.publish(series(10, "a", "b", "c", "d", "e", "f")...)
				begun := make(chan *message.Message, 1000)
				messages := topic.subscribe(topic.subscriber(n))
				go func() {
					for msg := range messages {
						handle(msg)
						select {
						case begun <- msg:
						default:
						}
					}
				}()
				old := receive(t, begun)

				receive(t, topic.subscribe(topic.subscriber(n)))

				if name == "Hanging" {
					require.NoError(t, old.Context().Err(), "it may finish")
				}
			})
		}
	}
}

// Kafka has expelled the first consumer, as after a pause of its process, and the second one works on the same events.
func TestAnExpelledConsumerCancelsItsHandlers(t *testing.T) {
	t.Parallel()
	topic := newTopic(t, 1)
	topic.config.Consumer.Group.Rebalance.Timeout = 10 * patience
	topic.publish("a1")
	old := receive(t, topic.subscribe(topic.subscriber(4)))
	client, err := sarama.NewClient(topic.brokers, topic.config)
	require.NoError(t, err)
	defer func() { require.NoError(t, client.Close()) }()
	coordinator, err := client.Coordinator(topic.name)
	require.NoError(t, err)
	groups, err := topic.admin.DescribeConsumerGroups([]string{topic.name})
	require.NoError(t, err)
	require.Len(t, groups[0].Members, 1)

	for member := range groups[0].Members {
		response, err := coordinator.LeaveGroup(&sarama.LeaveGroupRequest{GroupId: topic.name, MemberId: member})
		require.NoError(t, err)
		require.Equal(t, sarama.ErrNoError, response.Err)
	}

	receive(t, old.Context().Done())
}

// Consumers come and go. Events may be redelivered, but none is missing and each key stays in order.
func TestRebalancesKeepTheOrder(t *testing.T) {
	t.Parallel()
	topic := newTopic(t, 2)
	var keys []string
	for key := 'a'; key < 'u'; key++ {
		keys = append(keys, string(key))
	}
	const events = 4000
	topic.publish(series(events/len(keys), keys...)...)

	var mu sync.Mutex
	last := make(map[string]int) // number of each key
	first := make(chan string, events)
	handle := func(msg *message.Message) {
		mu.Lock()
		defer mu.Unlock()
		key := keyOf(msg.UUID)
		number, err := strconv.Atoi(msg.UUID[len(key):])
		switch {
		case err != nil || number > last[key]+1:
			t.Errorf("%s comes after %d", msg.UUID, last[key])
		case number == last[key]+1:
			last[key] = number
			first <- msg.UUID
		}
		msg.Ack()
	}
	consume := func() message.Subscriber {
		subscriber := topic.subscriber(8)
		messages := topic.subscribe(subscriber)
		go func() {
			for msg := range messages {
				go handle(msg)
			}
		}()
		return subscriber
	}
	awaitEvents := func(n int) {
		for range n {
			receive(t, first)
		}
	}

	leaving := consume()
	awaitEvents(500)
	consume() // takes a partition
	awaitEvents(1500)
	require.NoError(t, leaving.Close())
	awaitEvents(2000)
}
