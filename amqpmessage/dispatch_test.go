package amqpmessage_test

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp091 "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/amqpmessage"
)

// decoder cannot read message 0 until it is repaired.
type decoder struct {
	amqpmessage.Marshaler
	panics     bool
	isRepaired atomic.Bool
	failures   atomic.Int64
}

// Unmarshal implements amqp.Marshaler.
func (d *decoder) Unmarshal(delivery amqp091.Delivery) (*message.Message, error) {
	if delivery.MessageId != "0" || d.isRepaired.Load() {
		return d.Marshaler.Unmarshal(delivery)
	}
	d.failures.Add(1)
	if d.panics {
		panic("no schema")
	}
	return nil, errors.New("no schema")
}

func TestAnUnreadableMessageStopsOnlyItsKey(t *testing.T) {
	t.Parallel()
	q, decoder := newQueue(t, nil), &decoder{}
	q.config.Marshaler = decoder
	// The first key equals the UUID of its message, as a correlation ID often does.
	q.fill("0", "0", "b")
	s := q.subscribe(2)

	require.Equal(t, []string{"2"}, s.ack(1))
	decoder.isRepaired.Store(true)

	require.Equal(t, []string{"0", "1"}, s.ack(2))
}

func TestKeysOfThePayloadWaitForAnUnreadableMessage(t *testing.T) {
	t.Parallel()
	for name, key := range map[string]func(*message.Message) string{
		"Panics": func(msg *message.Message) string { return string(msg.Payload[0]) },
		"FallsBack": func(msg *message.Message) string {
			return cmp.Or(strings.TrimRight(string(msg.Payload), "123"), msg.UUID)
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			q, decoder := newQueue(t, nil), &decoder{}
			q.config.Marshaler = decoder
			sent := q.fill("a1", "a2", "a3")
			subscriber, err := amqpmessage.ParallelByKey(q.config, 2, key, nil)
			require.NoError(t, err)
			messages, err := subscriber.Subscribe(t.Context(), q.name)
			require.NoError(t, err)

			await(t, func() bool { return decoder.failures.Load() > 1 })
			decoder.isRepaired.Store(true)

			require.Equal(t, sent, (&instance{q: q, messages: messages}).ack(3))
			require.NoError(t, subscriber.Close())
		})
	}
}

func TestTheDefaultMarshalerReadsRedeliveries(t *testing.T) {
	t.Parallel()
	q := newQueue(t, amqp091.Table{"x-queue-type": "quorum"})
	q.config.Marshaler = amqp.DefaultMarshaler{}
	q.publish(message.NewMessage("0", nil), message.NewMessage("1", nil))

	q.crash(2)

	require.Equal(t, []string{"0", "1"}, q.subscribe(2).ack(2))
}

func TestAnUnreadableDeadLetterCanBeReplayed(t *testing.T) {
	t.Parallel()
	dead, decoder := newQueue(t, nil), &decoder{panics: true}
	q := newQueue(t, amqp091.Table{"x-queue-type": "quorum", "x-dead-letter-exchange": "", "x-dead-letter-routing-key": dead.name})
	q.config.Marshaler = decoder
	q.fill("a", "a")
	s := q.subscribe(2)
	require.Equal(t, []string{"1"}, s.ack(1))

	letter := dead.subscribe(1).next()
	decoder.isRepaired.Store(true)
	dead.config.Publish.GenerateRoutingKey = func(string) string { return q.name }
	dead.publish(letter)

	replayed := s.next()
	require.Equal(t, []string{"0", "a", "a"}, []string{replayed.UUID, keyOf(replayed), string(replayed.Payload)})
	require.Contains(t, s.log.String(), "no schema")
}

func TestAnUnreadableMessageStaysWithoutADeadLetterExchange(t *testing.T) {
	t.Parallel()
	q, decoder := newQueue(t, nil), &decoder{panics: true}
	q.config.Marshaler = decoder
	q.fill("a", "a")
	s := q.subscribe(2)

	require.Equal(t, []string{"1"}, s.ack(1))
	decoder.isRepaired.Store(true)

	require.Equal(t, []string{"0"}, s.ack(1))
	require.Contains(t, s.log.String(), "x-dead-letter-exchange")
}

// quoting is a marshaler that refuses every message, and quotes its payload.
type quoting struct{ amqpmessage.Marshaler }

// Unmarshal implements amqp.Marshaler.
func (quoting) Unmarshal(delivery amqp091.Delivery) (*message.Message, error) {
	return nil, fmt.Errorf("%w: %s", amqpmessage.ErrMalformed, delivery.Body)
}

// lineLength is an io.Writer that keeps the length of the log line about an undecodable message.
type lineLength struct{ atomic.Int64 }

func (l *lineLength) Write(line []byte) (int, error) {
	if strings.Contains(string(line), "Cannot decode message") {
		l.Store(int64(len(line)))
	}
	return len(line), nil
}

func TestAnUnreadableMessageMakesAShortLogLine(t *testing.T) {
	t.Parallel()
	q, length := newQueue(t, nil), &lineLength{}
	q.publish(message.NewMessage(strings.Repeat("u", 50_000), make([]byte, 1<<20)))
	q.config.Marshaler = quoting{}
	logger := watermill.NewSlogLogger(slog.New(slog.NewJSONHandler(length, nil)))
	subscriber, err := amqpmessage.ParallelByKey(q.config, 2, func(*message.Message) string { return "" }, logger)
	require.NoError(t, err)

	_, err = subscriber.Subscribe(t.Context(), q.name)
	require.NoError(t, err)
	await(t, func() bool { return length.Load() > 0 })

	require.NoError(t, subscriber.Close())
	require.Less(t, length.Load(), int64(16<<10))
}
