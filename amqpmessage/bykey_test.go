package amqpmessage_test

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strconv"
	"sync"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp091 "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/amqpmessage"
)

func keyOf(msg *message.Message) string { return msg.Metadata.Get("key") }

func TestParallelByKeyReportsMistakes(t *testing.T) {
	t.Parallel()
	config := amqp.NewDurableQueueConfig("amqp://localhost")

	_, err := amqpmessage.ParallelByKey(config, 0, keyOf, nil)
	require.ErrorContains(t, err, "concurrency must be at least 1")

	_, err = amqpmessage.ParallelByKey(config, 1, nil, nil)
	require.ErrorContains(t, err, "key function")

	_, err = amqpmessage.ParallelByKey(amqp.Config{}, 1, keyOf, nil)
	require.ErrorContains(t, err, "Marshaler")
}

// shop counts the events of each key. It accepts one that it has seen, as an idempotent handler does.
type shop struct {
	mu      sync.Mutex
	last    map[string]int
	faults  []string
	left    int
	allDone chan struct{}
}

func (s *shop) handle(msg *message.Message) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	key := keyOf(msg)
	number, err := strconv.Atoi(string(msg.Payload))
	switch {
	case err != nil:
		return err
	case number <= s.last[key]: // a duplicate
		return nil
	case number > s.last[key]+1:
		s.faults = append(s.faults, fmt.Sprintf("key %s: %d after %d", key, number, s.last[key]))
	}
	if rand.IntN(10) == 0 {
		msg.Payload[0] = 'x' // must not reach the next attempt
		return errors.New("try again")
	}
	s.last[key] = number
	if s.left--; s.left == 0 {
		close(s.allDone)
	}
	return nil
}

// Events fail, connections break and instances of the service take over from each other.
func TestParallelByKeyKeepsTheOrderOfEachKey(t *testing.T) {
	t.Parallel()
	const keys, each, instances = 20, 30, 3
	for _, kind := range []string{"classic", "quorum"} {
		t.Run(kind, func(t *testing.T) {
			t.Parallel()
			q := newQueue(t, amqp091.Table{"x-queue-type": kind, "x-single-active-consumer": true})
			shop := &shop{last: map[string]int{}, left: keys * each, allDone: make(chan struct{})}
			sockets := &sockets{}
			q.config.Connection.AmqpConfig = &amqp091.Config{Dial: sockets.dial}
			for range instances {
				subscriber, err := amqpmessage.ParallelByKey(q.config, 5, keyOf, watermill.NopLogger{})
				require.NoError(t, err)
				q.run(subscriber, shop.handle)
			}

			for number := range each {
				if number%10 == 9 {
					sockets.breakAll()
				}
				for key := range keys {
					q.send(q.name, amqp091.Publishing{Headers: amqp091.Table{"key": strconv.Itoa(key)}, Body: []byte(strconv.Itoa(number + 1))})
				}
			}

			receive(t, shop.allDone)
			require.Empty(t, shop.faults)
		})
	}
}

// One key waits, and another one fails. The others go on, n at once.
func TestParallelByKeyGivesAHandlerSeveralKeys(t *testing.T) {
	t.Parallel()
	const atOnce = 3
	q := newQueue(t, nil)
	entered, leave := make(chan string, 100), make(chan struct{})
	subscriber, err := amqpmessage.ParallelByKey(q.config, atOnce, keyOf, nil)
	require.NoError(t, err)
	q.run(subscriber, func(msg *message.Message) error {
		if keyOf(msg) == "fails" {
			return errors.New("always")
		}
		entered <- string(msg.Payload)
		<-leave
		return nil
	})

	for _, event := range []struct{ key, body string }{{"fails", ""}, {"a", "a1"}, {"a", "a2"}, {"b", "b1"}, {"", "1"}, {"c", "c1"}} {
		q.send(q.name, amqp091.Publishing{Headers: amqp091.Table{"key": event.key}, Body: []byte(event.body)})
	}

	first := []string{receive(t, entered), receive(t, entered), receive(t, entered)}
	require.Empty(t, entered)
	require.NotContains(t, first, "a2")
	close(leave)
	require.ElementsMatch(t, []string{"a1", "a2", "b1", "1", "c1"}, append(first, receive(t, entered), receive(t, entered)))
}

func TestParallelByKeySubscribesAgainIfTheQueueIsDeleted(t *testing.T) {
	t.Parallel()
	q := newQueue(t, nil)
	received := q.receivedByKey()
	q.send(q.name, amqp091.Publishing{MessageId: "1"})
	require.Equal(t, "1", receive(t, received).UUID)

	_, err := q.QueueDelete(q.name, false, false, false)
	require.NoError(t, err)
	q.waitForConsumer()
	q.send(q.name, amqp091.Publishing{MessageId: "2"})

	require.Equal(t, "2", receive(t, received).UUID)
}

// From RabbitMQ 4.3, a deployment does not count as a failed delivery. Otherwise, frequent ones would use up the delivery limit.
func TestParallelByKeyReturnsMessagesWhenItCloses(t *testing.T) {
	t.Parallel()
	q := newQueue(t, amqp091.Table{"x-queue-type": "quorum"})
	subscriber, err := amqpmessage.ParallelByKey(q.config, 1, keyOf, nil)
	require.NoError(t, err)
	messages, err := subscriber.Subscribe(t.Context(), q.name)
	require.NoError(t, err)
	for range 3 {
		q.send(q.name, amqp091.Publishing{})
	}
	handled := receive(t, messages)

	require.NoError(t, subscriber.Close())

	require.ErrorIs(t, handled.Context().Err(), context.Canceled)
	_, isOpen := <-messages
	require.False(t, isOpen)
	for range 3 {
		if returned := q.get(); q.forgivesNacks() {
			require.NotContains(t, returned.Headers, "x-delivery-count")
		}
	}
	_, err = subscriber.Subscribe(t.Context(), q.name)
	require.ErrorContains(t, err, "closed")
}

// One message breaks the connection of each instance that gets it. RabbitMQ counts that against all messages of the connection.
func TestParallelByKeySparesTheNeighboursOfACrash(t *testing.T) {
	t.Parallel()
	for _, isSingle := range []bool{false, true} {
		t.Run(fmt.Sprintf("SingleActiveConsumer=%t", isSingle), func(t *testing.T) {
			t.Parallel()
			dead := newQueue(t, nil)
			q := newQueue(t, amqp091.Table{
				"x-queue-type": "quorum", "x-delivery-limit": 20, "x-single-active-consumer": isSingle,
				"x-dead-letter-exchange": "", "x-dead-letter-routing-key": dead.name,
			})
			// The subscriber does not see the real limit, as with a policy.
			q.config.Queue.Arguments["x-delivery-limit"], q.config.TopologyBuilder = -1, declared{}
			const events = 100
			for number := range events {
				q.send(q.name, amqp091.Publishing{Headers: amqp091.Table{"key": strconv.Itoa(number)}, Body: []byte(strconv.Itoa(number))})
			}

			var log logText
			for range 3 {
				sockets := &sockets{}
				config := q.config
				config.Connection.AmqpConfig = &amqp091.Config{Dial: sockets.dial}
				subscriber, err := amqpmessage.ParallelByKey(config, 5, keyOf, watermill.NewSlogLogger(log.logger()))
				require.NoError(t, err)
				q.run(subscriber, func(msg *message.Message) error {
					if keyOf(msg) == "0" {
						sockets.breakAll()
						return errors.New("crashed")
					}
					return nil
				})
			}

			require.Equal(t, "0", string(dead.get().Body))
			q.awaitReady(0)
			state, err := dead.state(dead.name)
			require.NoError(t, err)
			require.Zero(t, state.Messages)
			require.Contains(t, log.String(), "failed deliveries run one at a time")
		})
	}
}

// declared leaves existing queues as they are.
type declared struct{ amqp.TopologyBuilder }

// BuildTopology implements [amqp.TopologyBuilder].
func (declared) BuildTopology(*amqp091.Channel, string, string, amqp.Config, watermill.LoggerAdapter) error {
	return nil
}

func TestParallelByKeyFollowsNoRequeueOnNack(t *testing.T) {
	t.Parallel()
	q := newQueue(t, nil)
	orders := q.name + ".orders"
	arguments := amqp091.Table{"x-dead-letter-exchange": "", "x-dead-letter-routing-key": q.name}
	config := q.config
	config.Queue.Arguments = arguments
	config.Consume.NoRequeueOnNack = true
	q.declare(orders, arguments)
	subscriber, err := amqpmessage.ParallelByKey(config, 1, keyOf, nil)
	require.NoError(t, err)
	messages, err := subscriber.Subscribe(t.Context(), orders)
	require.NoError(t, err)

	q.send(orders, amqp091.Publishing{MessageId: "1"})
	receive(t, messages).Nack()

	require.Equal(t, "1", q.get().MessageId)
	require.NoError(t, subscriber.Close())
}

// The DefaultMarshaler cannot read the first message. Those behind it do not wait for it.
func TestParallelByKeyPassesUnreadableMessages(t *testing.T) {
	t.Parallel()
	q := newQueue(t, nil)
	q.config.Marshaler = amqp.DefaultMarshaler{}
	q.send(q.name, amqp091.Publishing{Headers: amqp091.Table{"number": int32(1)}})
	q.send(q.name, amqp091.Publishing{Body: []byte("2")})

	require.Equal(t, message.Payload("2"), receive(t, q.receivedByKey()).Payload)
}

func TestSubscribeInitializeDeclaresTheQueue(t *testing.T) {
	t.Parallel()
	q := newQueue(t, nil)
	subscriber, err := amqpmessage.ParallelByKey(q.config, 1, keyOf, nil)
	require.NoError(t, err)
	_, err = q.QueueDelete(q.name, false, false, false)
	require.NoError(t, err)

	require.NoError(t, subscriber.SubscribeInitialize(q.name))

	_, err = q.state(q.name)
	require.NoError(t, err)
	require.NoError(t, subscriber.Close())
}

func (q *queue) receivedByKey() <-chan *message.Message {
	q.Helper()
	subscriber, err := amqpmessage.ParallelByKey(q.config, 1, keyOf, nil)
	require.NoError(q, err)
	messages := make(chan *message.Message, 10)
	q.run(subscriber, func(msg *message.Message) error {
		messages <- msg
		return nil
	})
	return messages
}
