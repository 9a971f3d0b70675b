package amqpmessage_test

import (
	"bytes"
	"errors"
	"log/slog"
	"net"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp091 "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/amqpmessage"
)

func TestAHeldTopicLeavesOthersASlot(t *testing.T) {
	t.Parallel()
	held, healthy := newQueue(t, nil), newQueue(t, nil)
	held.fill("a", "b", "c")
	s := held.subscribe(2)
	s.next()
	s.next()

	healthy.fill("a")
	messages, err := s.Subscribe(t.Context(), healthy.name)

	require.NoError(t, err)
	receive(t, messages)
}

func TestAKeyThatStopsTheQueueIsLogged(t *testing.T) {
	t.Parallel()
	q := newQueue(t, nil)
	q.fill(make([]string, 8)...)

	q.subscribe(2).awaitLog("prefetch limit of 8")
}

func TestTwoHandlersOnOneQueueAreLogged(t *testing.T) {
	t.Parallel()
	q := newQueue(t, nil)
	require.NoError(t, q.subscribe(1).Close())

	require.Empty(t, q.subscribe(1).log.String())
	require.Contains(t, q.subscribe(1).log.String(), "give each handler its own queue")
}

func TestAnOutageLogsAFewLines(t *testing.T) {
	t.Parallel()
	q := newQueue(t, nil)
	s := &instance{q: q}
	var dials atomic.Int32
	config := q.config
	config.Connection.AmqpConfig = &amqp091.Config{Dial: func(network, address string) (net.Conn, error) {
		switch dials.Add(1) {
		case 2, 3:
			return nil, errors.New("no route")
		case 4:
			return nil, errors.New("bad certificate")
		}
		return s.sockets.dial(network, address)
	}}
	subscriber, err := amqpmessage.ParallelByKey(config, 1, keyOf, watermill.NewSlogLogger(s.log.logger()))
	require.NoError(t, err)
	t.Cleanup(func() { _ = subscriber.Close() })
	_, err = subscriber.Subscribe(t.Context(), q.name)
	require.NoError(t, err)

	s.sockets.breakAll()
	s.awaitLog("Subscription restored")

	require.Equal(t, 1, strings.Count(s.log.String(), "no route"))
	require.Equal(t, 1, strings.Count(s.log.String(), "bad certificate"))
}

func TestNoRequeueOnNackKeepsHealthyMessages(t *testing.T) {
	t.Parallel()
	q := newQueue(t, nil)
	q.config.Consume.NoRequeueOnNack = true
	q.fill("a", "a")
	s := q.subscribe(1)

	first := s.next()
	keep, ok := first.Context().Value(struct{ IdempotencyKeep bool }{}).(func())
	require.True(t, ok)
	keep()
	first.Nack()

	again := s.next()
	require.Equal(t, "0", again.UUID)
	again.Nack()
	require.Equal(t, "1", s.next().UUID)
	require.Contains(t, s.log.String(), "NoRequeueOnNack is set, so RabbitMQ will delete")
}

// instance is a subscription whose handler is the test.
type instance struct {
	*amqpmessage.Subscriber
	q        *queue
	messages <-chan *message.Message
	sockets  sockets
	log      logText
}

func (q *queue) subscribe(n int) *instance {
	q.Helper()
	s := &instance{q: q}
	config := q.config
	config.Connection.AmqpConfig = &amqp091.Config{Dial: s.sockets.dial}
	var err error
	s.Subscriber, err = amqpmessage.ParallelByKey(config, n, keyOf, watermill.NewSlogLogger(s.log.logger()))
	require.NoError(q, err)
	if q.isAlone {
		s.SetStandbyPause(patience)
	}
	q.Cleanup(func() { _ = s.Close() })
	s.messages, err = s.Subscribe(q.Context(), q.name)
	require.NoError(q, err)
	return s
}

func (s *instance) next() *message.Message {
	s.q.Helper()
	return receive(s.q.T, s.messages)
}

// crash ends the instance without a word to RabbitMQ.
func (s *instance) crash() {
	s.sockets.isDown.Store(true)
	s.sockets.breakAll()
	_ = s.Close()
}

// ack returns the UUIDs of the next messages.
func (s *instance) ack(count int) (uuids []string) {
	s.q.Helper()
	for range count {
		msg := s.next()
		uuids = append(uuids, msg.UUID)
		msg.Ack()
	}
	return uuids
}

func (s *instance) awaitLog(text string) {
	s.q.Helper()
	await(s.q.T, func() bool { return strings.Contains(s.log.String(), text) }, "no log line has %q", text)
}

// fill sends a message for each key to the empty queue. It returns their UUIDs, which count from 0.
func (q *queue) fill(keys ...string) (uuids []string) {
	q.Helper()
	for i, key := range keys {
		uuids = append(uuids, strconv.Itoa(i))
		q.send(q.name, amqp091.Publishing{MessageId: uuids[i], Headers: amqp091.Table{"key": key}, Body: []byte(key)})
	}
	q.awaitReady(len(keys))
	return uuids
}

func (q *queue) awaitReady(messages int) {
	q.Helper()
	await(q.T, func() bool {
		state, err := q.state(q.name)
		return err == nil && state.Messages == messages
	}, "the queue does not have %d messages", messages)
}

type logText struct {
	mu   sync.Mutex
	text bytes.Buffer
}

func (l *logText) logger() *slog.Logger { return slog.New(slog.NewTextHandler(l, nil)) }

// Write implements io.Writer.
func (l *logText) Write(line []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(line)
}

// String implements fmt.Stringer.
func (l *logText) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.String()
}
