package amqpmessage_test

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"net"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	amqp091 "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/amqpmessage"
)

func TestConcurrentMessagesAreRoutedOrReturnedAlone(t *testing.T) {
	t.Parallel()
	for name, change := range map[string]func(msg *message.Message){
		"UUIDsDiffer":      func(*message.Message) {},
		"MessageIDsDiffer": func(msg *message.Message) { msg.UUID, msg.Metadata["message_id"] = "", msg.UUID },
		"BodiesDiffer":     func(msg *message.Message) { msg.UUID, msg.Payload = "", []byte(msg.UUID) },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newSharing(t, nil)
			messages := numbered(300)
			for _, msg := range messages {
				change(msg)
			}

			s.requireEveryThirdIsRouted(messages)

			require.Equal(t, 3, s.wire.counts().channels)
		})
	}
}

func TestMessagesThatDifferOnlyInAHeaderGetTheirOwnResults(t *testing.T) {
	t.Parallel()
	s := newSharing(t, nil)
	messages := numbered(30)
	for _, msg := range messages {
		msg.UUID = "same"
	}

	s.requireEveryThirdIsRouted(messages)
}

func TestAReturnedMessageFailsEvenIfItWasChanged(t *testing.T) {
	t.Parallel()
	s := newSharing(t, nil)
	s.wire.hold(t)
	result := s.start("topic", message.NewMessage("1", []byte("before")))
	await(t, func() bool { return s.wire.replaceHeld("before", "after!") })

	s.wire.release()

	require.ErrorContains(t, receive(t, result), "no queue is bound")
}

func TestOnlyTheMessagesThatAFullQueueRejectsFail(t *testing.T) {
	t.Parallel()
	s := newSharing(t, amqp091.Table{"x-max-length": 40, "x-overflow": "reject-publish"})

	var accepted []string
	for i, err := range s.publishAtOnce(numbered(100)) {
		if err == nil {
			accepted = append(accepted, strconv.Itoa(i))
		} else {
			require.ErrorContains(t, err, "other queues may have stored it")
		}
	}

	require.Len(t, accepted, 40)
	require.ElementsMatch(t, accepted, s.stored())
}

func TestAnInvalidMessageFailsAlone(t *testing.T) {
	t.Parallel()
	for _, property := range []string{"expiration", "user_id", "CC", "BCC"} {
		t.Run(property, func(t *testing.T) {
			t.Parallel()
			s := newSharing(t, amqp091.Table{"x-queue-type": "quorum"})
			messages := numbered(20)
			messages[10].Metadata.Set(property, "invalid")

			errs := s.publishAtOnce(messages)

			require.ErrorContains(t, errs[10], property)
			require.Equal(t, make([]error, 19), slices.Delete(errs, 10, 11))
			require.Equal(t, 20, s.wire.counts().messages)
			require.ElementsMatch(t, uuids(slices.Delete(messages, 10, 11)), s.stored())
		})
	}
}

func TestAnUnforeseenRefusalFailsAlone(t *testing.T) {
	t.Parallel()
	s := newSharing(t, amqp091.Table{"x-queue-type": "quorum"})
	messages := numbered(20)
	messages[10].Metadata.Set("reply_to", "amq.rabbitmq.reply-to")
	healthy := uuids(slices.Delete(slices.Clone(messages), 10, 11))

	publish := func() {
		errs := s.publishAtOnce(messages)
		require.ErrorContains(t, errs[10], "reply consumer")
		require.Equal(t, make([]error, len(healthy)), slices.Delete(errs, 10, 11))
	}

	publish()
	require.ElementsMatch(t, healthy, slices.Compact(slices.Sorted(slices.Values(s.stored()))))

	// A retry of the refused message costs the others no more duplicates.
	sent := s.wire.counts().messages
	publish()
	require.Equal(t, sent+len(messages), s.wire.counts().messages)
}

func TestAMessageThatIsTooLargeFailsAlone(t *testing.T) {
	t.Parallel()
	s := newSharing(t, nil)
	maxMessageSize := 16 << 20
	if strings.HasPrefix(fmt.Sprint(s.conn.Properties["version"]), "3.") {
		maxMessageSize = 128 << 20
	}
	messages := numbered(20)
	messages[0].Payload = make([]byte, maxMessageSize+1)

	errs := s.publishAtOnce(messages)

	require.ErrorContains(t, errs[0], "larger than")
	require.Equal(t, make([]error, 19), errs[1:])
	require.ElementsMatch(t, uuids(messages[1:]), s.stored())

	require.Equal(t, make([]error, 19), s.publishAtOnce(messages[1:]))
	require.Equal(t, frameCounts{channels: 2, messages: 20 + 19}, s.wire.counts())
}

func TestAMissingExchangeIsDeclaredWithoutFailingOthers(t *testing.T) {
	t.Parallel()
	s := newSharing(t, nil)
	missing := s.name + ".missing"
	t.Cleanup(func() { require.NoError(t, s.ExchangeDelete(missing, false, false)) })

	// The new exchange passes its messages on to the existing one.
	s.config.Exchange.GenerateName = func(topic string) string { return topic }
	s.config.Exchange.Type = "fanout"
	s.config.Exchange.Arguments = amqp091.Table{"alternate-exchange": s.name}
	s.publisher = newPublisher(t, s.config)
	messages := numbered(40)

	errs := s.publishAtOnceTo(messages, func(i int) string { return []string{s.name, missing}[i%2] })

	require.Equal(t, make([]error, len(messages)), errs)
	require.ElementsMatch(t, uuids(messages), s.stored())
}

func TestManyDestinationsShareALimitedNumberOfChannels(t *testing.T) {
	t.Parallel()
	s := newSharing(t, nil)
	messages := numbered(200)

	errs := s.publishAtOnceTo(messages, strconv.Itoa)

	require.Equal(t, make([]error, len(messages)), errs)
	require.Equal(t, 128, s.wire.counts().channels)
}

func TestABusyDestinationDoesNotKeepTheOnlyChannel(t *testing.T) {
	t.Parallel()
	for name, limit := range map[string]func(s *sharing){
		"ChannelPoolSize": func(s *sharing) { s.config.Publish.ChannelPoolSize = 1 },
		"ChannelMax":      func(s *sharing) { s.config.Connection.AmqpConfig.ChannelMax = 1 },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newSharing(t, nil)
			limit(s)
			s.publisher = newPublisher(t, s.config)
			messages := numbered(6)

			s.wire.hold(t)
			var results []<-chan error
			for i, msg := range messages {
				results = append(results, s.start(strconv.Itoa(i%2), msg))
				s.awaitCalls(i + 1)
			}
			s.wire.release()

			for _, result := range results {
				require.NoError(t, receive(t, result))
			}
			require.Equal(t, uuids(messages), s.stored())
		})
	}
}

func TestMessagesInFlightFailWithTheirConnection(t *testing.T) {
	t.Parallel()
	s := newSharing(t, nil)
	messages := numbered(200)
	s.wire.hold(t)
	var results []<-chan error
	for _, msg := range messages {
		results = append(results, s.start("topic", msg))
	}
	s.awaitCalls(len(messages))

	s.wire.breakAll()

	for _, result := range results {
		err := receive(t, result)
		require.Error(t, err)
		require.NotContains(t, err.Error(), "full")
	}
	require.Equal(t, make([]error, len(messages)), s.publishAtOnce(messages))
	require.ElementsMatch(t, uuids(messages), s.stored())
}

// sharing publishes to a headers exchange, which routes the messages with the header "route" to the queue.
type sharing struct {
	*queue

	wire      *wire
	publisher message.Publisher
}

func newSharing(t *testing.T, arguments amqp091.Table) *sharing {
	t.Helper()
	s := &sharing{queue: newQueue(t, arguments), wire: &wire{}}
	require.NoError(t, s.ExchangeDeclare(s.name, "headers", false, true, false, false, nil))
	require.NoError(t, s.QueueBind(s.name, "", s.name, false, amqp091.Table{"route": "yes"}))

	s.config.Exchange.GenerateName = func(string) string { return s.name }
	s.config.Connection.AmqpConfig = &amqp091.Config{Dial: s.wire.dial}
	s.config.Marshaler = propertyMarshaler{}
	s.publisher = newPublisher(t, s.config)
	return s
}

// requireEveryThirdIsRouted takes the route from the other messages, and publishes them all.
func (s *sharing) requireEveryThirdIsRouted(messages []*message.Message) {
	s.Helper()
	for i, msg := range messages {
		if i%3 != 0 {
			delete(msg.Metadata, "route")
		}
	}

	for i, err := range s.publishAtOnce(messages) {
		if i%3 == 0 {
			require.NoError(s, err)
		} else {
			require.ErrorContains(s, err, "no queue is bound")
		}
	}
	require.Len(s, s.stored(), len(messages)/3)
}

func (s *sharing) publishAtOnce(messages []*message.Message) []error {
	s.Helper()
	return s.publishAtOnceTo(messages, func(int) string { return "topic" })
}

// publishAtOnceTo makes a call for each message. RabbitMQ gets none of them until all the calls are under way.
func (s *sharing) publishAtOnceTo(messages []*message.Message, topic func(i int) string) (errs []error) {
	s.Helper()
	sent := s.wire.counts().messages
	s.wire.hold(s.T)

	var results []<-chan error
	for i, msg := range messages {
		results = append(results, s.start(topic(i), msg))
	}
	s.awaitCalls(sent + len(messages))
	s.wire.release()

	for _, result := range results {
		errs = append(errs, receive(s.T, result))
	}
	return errs
}

func (s *sharing) start(topic string, msg *message.Message) <-chan error {
	result := make(chan error, 1)
	go func() { result <- s.publisher.Publish(topic, msg) }()
	return result
}

// awaitCalls waits until so many messages have been written or are waiting for a channel.
func (s *sharing) awaitCalls(n int) {
	s.Helper()
	await(s.T, func() bool { return s.wire.counts().messages+amqpmessage.CallsWaiting(s.publisher) >= n })
}

// stored empties the queue, and returns the UUIDs.
func (s *sharing) stored() (ids []string) {
	s.Helper()
	for {
		delivery, ok, err := s.Get(s.name, true)
		require.NoError(s, err)
		if !ok {
			return ids
		}
		ids = append(ids, fmt.Sprint(delivery.Headers["_watermill_message_uuid"]))
	}
}

func numbered(n int) (messages []*message.Message) {
	for i := range n {
		msg := message.NewMessage(strconv.Itoa(i), nil)
		msg.Metadata.Set("route", "yes")
		messages = append(messages, msg)
	}
	return messages
}

func uuids(messages []*message.Message) (ids []string) {
	for _, msg := range messages {
		ids = append(ids, msg.UUID)
	}
	return ids
}

// propertyMarshaler also sets the properties that RabbitMQ validates.
type propertyMarshaler struct {
	amqpmessage.Marshaler
}

func (m propertyMarshaler) Marshal(msg *message.Message) (amqp091.Publishing, error) {
	publishing, err := m.Marshaler.Marshal(msg)
	publishing.Expiration, publishing.UserId = msg.Metadata["expiration"], msg.Metadata["user_id"]
	publishing.ReplyTo = msg.Metadata["reply_to"]
	for _, name := range []string{"CC", "BCC"} {
		if value, ok := msg.Metadata[name]; ok {
			publishing.Headers[name] = value
		}
	}
	return publishing, err
}

// wire counts the frames that a client writes to its latest connection, and can hold back those of messages.
type wire struct {
	sockets

	// mu guards the fields below.
	mu           sync.Mutex
	conn         net.Conn
	unread, held []byte
	isHolding    bool
	written      frameCounts
}

type frameCounts struct {
	channels, messages int
}

func (w *wire) dial(network, address string) (net.Conn, error) {
	conn, err := w.sockets.dial(network, address)

	w.mu.Lock()
	defer w.mu.Unlock()

	w.conn, w.unread, w.held = conn, nil, nil
	return wireConn{Conn: conn, wire: w}, err
}

// hold lasts at most as long as the test, since closing the publisher waits for its messages.
func (w *wire) hold(t *testing.T) {
	t.Helper()
	t.Cleanup(w.release)

	w.mu.Lock()
	defer w.mu.Unlock()

	w.isHolding = true
}

func (w *wire) release() {
	w.mu.Lock()
	defer w.mu.Unlock()

	if len(w.held) > 0 {
		_, _ = w.conn.Write(w.held) // The client notices a broken connection by itself.
	}
	w.held, w.isHolding = nil, false
}

func (w *wire) replaceHeld(old, replacement string) (isFound bool) {
	w.mu.Lock()
	defer w.mu.Unlock()

	w.held = bytes.Replace(w.held, []byte(old), []byte(replacement), 1)
	return bytes.Contains(w.held, []byte(replacement))
}

func (w *wire) counts() frameCounts {
	w.mu.Lock()
	defer w.mu.Unlock()

	return w.written
}

type wireConn struct {
	net.Conn

	wire *wire
}

func (c wireConn) Write(data []byte) (int, error) {
	// A frame has a type, a channel, a size, the payload and an end mark. A method's payload starts with its ID.
	const headerSize, method, header, body = 7, 1, 2, 3
	const channelOpen, basicPublish = "\x00\x14\x00\x0a", "\x00\x3c\x00\x28"

	if string(data) == "AMQP\x00\x00\x09\x01" {
		return c.Conn.Write(data)
	}

	w := c.wire
	w.mu.Lock()
	defer w.mu.Unlock()

	for w.unread = append(w.unread, data...); len(w.unread) >= headerSize; {
		size := headerSize + int(binary.BigEndian.Uint32(w.unread[3:])) + 1
		if len(w.unread) < size {
			break
		}
		frame := w.unread[:size]
		w.unread = w.unread[size:]

		is := func(id string) bool { return frame[0] == method && bytes.HasPrefix(frame[headerSize:], []byte(id)) }
		if is(channelOpen) {
			w.written.channels++
		}
		if is(basicPublish) {
			w.written.messages++
		}

		if w.isHolding && (is(basicPublish) || frame[0] == header || frame[0] == body) {
			w.held = append(w.held, frame...)
		} else if _, err := c.Conn.Write(frame); err != nil {
			return 0, err
		}
	}
	return len(data), nil
}
