package amqpmessage_test

import (
	"fmt"
	"go/version"
	"net"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp091 "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/amqpmessage"
)

func (q *queue) forgivesNacks() bool {
	return version.Compare(fmt.Sprint("go", q.conn.Properties["version"]), "go4.3") >= 0
}

// eachQuorumQueue runs a test of one instance at a time, with and without a single active consumer.
func eachQuorumQueue(t *testing.T, limit int, test func(q *queue)) {
	t.Helper()
	for _, isSingle := range []bool{false, true} {
		t.Run(fmt.Sprintf("SingleActiveConsumer=%t", isSingle), func(t *testing.T) {
			t.Parallel()
			q := newQueue(t, amqp091.Table{"x-queue-type": "quorum", "x-delivery-limit": limit, "x-single-active-consumer": isSingle})
			q.isAlone = true
			test(q)
		})
	}
}

// crash ends an instance in its first handler call, and waits until the queue has all messages again.
func (q *queue) crash(messages int) {
	q.Helper()
	s := q.subscribe(2)
	s.next()
	s.crash()
	q.awaitReady(messages)
}

func TestACrashLoopDropsNoMessages(t *testing.T) {
	t.Parallel()
	eachQuorumQueue(t, 6, func(q *queue) {
		sent := q.fill(make([]string, 12)...)

		for range 8 {
			q.crash(len(sent))
		}

		s := q.subscribe(2)
		require.ElementsMatch(q, sent, s.ack(len(sent)))
		require.Contains(q, s.log.String(), "one message at a time")
		for _, key := range []string{"a", "b"} {
			q.send(q.name, amqp091.Publishing{Headers: amqp091.Table{"key": key}})
			require.Equal(q, key, keyOf(s.next()), "the handler gets several messages again")
		}
	})
}

// Each instance starts while the other one holds all messages, so it finds the queue empty.
func TestACrashLoopOfTwoInstancesDropsNoMessages(t *testing.T) {
	t.Parallel()
	q := newQueue(t, amqp091.Table{"x-queue-type": "quorum", "x-delivery-limit": 6})
	sent := q.fill(make([]string, 6)...)
	running := q.subscribe(2)

	for range 8 {
		running.next()
		next := q.subscribe(2)
		running.crash()
		running = next
	}

	require.ElementsMatch(t, sent, running.ack(len(sent)))
}

func TestAFewCrashesKeepTheOrder(t *testing.T) {
	t.Parallel()
	eachQuorumQueue(t, 20, func(q *queue) {
		sent := q.fill(make([]string, 12)...)

		for range 5 {
			q.crash(len(sent))
		}

		require.Equal(q, sent, q.subscribe(2).ack(len(sent)))
	})
}

func TestASingleActiveConsumerWithDeadLettersPrefersOrder(t *testing.T) {
	t.Parallel()
	q := newQueue(t, amqp091.Table{"x-queue-type": "quorum", "x-delivery-limit": 4, "x-single-active-consumer": true, "x-dead-letter-exchange": ""})
	sent := q.fill(make([]string, 12)...)

	for range 4 {
		q.crash(len(sent))
	}

	require.Equal(t, sent, q.subscribe(2).ack(len(sent)))
}

// Each instance stops right after an ack, while RabbitMQ sends it the next message.
func TestRestartsKeepTheOrder(t *testing.T) {
	t.Parallel()
	eachQuorumQueue(t, 20, func(q *queue) {
		const each = 20
		for left := q.fill(make([]string, 15*each)...); len(left) > 0; left = left[each:] {
			q.awaitReady(len(left))
			s := q.subscribe(10)

			require.Equal(q, left[:each], s.ack(each))
			require.NoError(q, s.Close())
		}
	})
}

func TestAbortedStartsKeepTheOrder(t *testing.T) {
	t.Parallel()
	eachQuorumQueue(t, 20, func(q *queue) {
		sent := q.fill(make([]string, 12)...)
		q.crash(len(sent))

		for range 5 {
			s := q.subscribe(2)
			s.crash()
			q.awaitReady(len(sent))
		}

		require.Equal(q, sent, q.subscribe(2).ack(len(sent)))
	})
}

func TestRestartsInAnOutageDropNoMessages(t *testing.T) {
	t.Parallel()
	eachQuorumQueue(t, 4, func(q *queue) {
		sent := q.fill(make([]string, 12)...)

		for range 6 {
			s := q.subscribe(2)
			s.next()
			require.NoError(q, s.Close())
			q.awaitReady(len(sent))
		}

		require.ElementsMatch(q, sent, q.subscribe(2).ack(len(sent)))
	})
}

// The first instance is narrow, and widens while a standby waits.
func TestAStandbyDoesNotOvertake(t *testing.T) {
	t.Parallel()
	q := newQueue(t, amqp091.Table{"x-queue-type": "quorum", "x-delivery-limit": 2, "x-single-active-consumer": true})
	sent := q.fill(make([]string, 12)...)
	q.isAlone = true
	q.crash(len(sent))
	q.isAlone = false
	active, standby := q.subscribe(2), q.subscribe(2)

	require.Equal(t, sent[:8], active.ack(8))
	last := active.next()
	q.awaitReady(3)
	last.Ack()

	require.Equal(t, sent[9:], standby.ack(3))
}

func TestInstancesThatStartTogetherKeepTheOrder(t *testing.T) {
	t.Parallel()
	q := newQueue(t, amqp091.Table{"x-queue-type": "quorum", "x-single-active-consumer": true})
	sent := q.fill(make([]string, 6)...)
	handled := make(chan string, len(sent))
	allHaveSubscribed := make(chan struct{})

	var connected, subscribed sync.WaitGroup
	connected.Add(1)
	for range 4 {
		subscriber, err := amqpmessage.ParallelByKey(q.config, 2, keyOf, nil)
		require.NoError(t, err)
		require.NoError(t, subscriber.SubscribeInitialize(q.name))
		subscribed.Go(func() {
			connected.Wait()
			q.run(subscriber, func(msg *message.Message) error {
				// An instance that overtakes has its message when Subscribe returns.
				if msg.UUID == "0" {
					<-allHaveSubscribed
				}
				handled <- msg.UUID
				return nil
			})
		})
	}
	connected.Done()
	subscribed.Wait()
	close(allHaveSubscribed)

	for _, uuid := range sent {
		require.Equal(t, uuid, receive(t, handled))
	}
}

// Servers before 4.3 look for timeouts once a minute, so there this only shows that retries keep the order.
func TestConsumerTimeoutsKeepMessagesInOrder(t *testing.T) {
	t.Parallel()
	q := newQueue(t, amqp091.Table{"x-queue-type": "quorum", "x-consumer-timeout": 2000, "x-single-active-consumer": true})
	q.fill("")
	s := q.subscribe(2)

	held := s.next()
	// RabbitMQ's clock cannot be simulated. This pause makes the first message older, so that it times out alone. The checks below
	// hold for a pause of any length.
	<-time.After(time.Second)
	sent := []string{"0", "1", "2"}
	for _, uuid := range sent[1:] {
		q.send(q.name, amqp091.Publishing{MessageId: uuid})
	}
	if q.forgivesNacks() {
		s.awaitLog("if it was a timeout, raise it")
	}
	held.Nack()

	// A slow machine causes further timeouts, and so duplicates.
	for seen := map[string]bool{}; len(seen) < len(sent); {
		msg := s.next()
		require.NotContains(t, msg.Metadata, "x-delivery-count")
		msg.Ack()
		if uuid := msg.UUID; !seen[uuid] {
			require.Equal(t, sent[len(seen)], uuid)
			seen[uuid] = true
		}
	}
}

// After a consumer timeout, a standby gets the messages while the subscriber is still closing its channel.
func TestMessagesAreLostAsSoonAsTheConsumerIsCancelled(t *testing.T) {
	t.Parallel()
	q := newQueue(t, amqp091.Table{"x-queue-type": "quorum"})
	q.fill("a")
	var writes sync.Mutex
	// Missing heartbeats would soon close the channel.
	q.config.Connection.AmqpConfig = &amqp091.Config{Heartbeat: patience, Dial: func(network, address string) (net.Conn, error) {
		conn, err := amqp091.DefaultDial(patience)(network, address)
		return gatedConn{conn, &writes}, err
	}}
	isLost := receive(t, q.subscribeWith(q.config)).Context().Value(struct{ IdempotencyLost bool }{}).(func() bool)
	require.False(t, isLost())

	writes.Lock()
	defer writes.Unlock()
	_, err := q.QueueDelete(q.name, false, false, false)
	require.NoError(t, err)

	await(t, isLost)
}

// subscribeWith returns the messages of a subscriber that the test closes.
func (q *queue) subscribeWith(config amqp.Config) <-chan *message.Message {
	q.Helper()
	subscriber, err := amqpmessage.ParallelByKey(config, 4, keyOf, nil)
	require.NoError(q, err)
	q.Cleanup(func() { _ = subscriber.Close() })
	messages, err := subscriber.Subscribe(q.Context(), q.name)
	require.NoError(q, err)
	return messages
}

// gatedConn sends nothing while the gate is locked.
type gatedConn struct {
	net.Conn
	gate *sync.Mutex
}

// Write implements net.Conn.
func (c gatedConn) Write(data []byte) (int, error) {
	c.gate.Lock()
	defer c.gate.Unlock()
	return c.Conn.Write(data)
}
