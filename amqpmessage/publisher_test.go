package amqpmessage_test

import (
	"net"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp091 "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/amqpmessage"
)

func newPublisher(t *testing.T, config amqp.Config) message.Publisher {
	t.Helper()
	publisher, err := amqpmessage.NewPublisher(config)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, publisher.Close()) })
	return publisher
}

func TestNewPublisherReportsMistakes(t *testing.T) {
	t.Parallel()

	_, err := amqpmessage.NewPublisher(amqp.Config{})

	require.ErrorContains(t, err, "Marshaler")
}

// RabbitMQ confirms such messages and drops them.
func TestPublishNamesTheMissingQueue(t *testing.T) {
	t.Parallel()
	q := newQueue(t, nil)
	publisher := newPublisher(t, q.config)
	missing := q.name + ".missing"

	require.ErrorContains(t, publisher.Publish(missing, message.NewMessage("1", nil)), strconv.Quote(missing)+" does not exist")

	require.NoError(t, publisher.Publish(q.name, message.NewMessage("2", nil)))
	q.declare(missing, nil)
	require.NoError(t, publisher.Publish(missing, message.NewMessage("1", nil)))
	state, err := q.state(missing)
	require.NoError(t, err)
	require.Equal(t, 1, state.Messages)
}

func TestPublishNamesTheMissingBinding(t *testing.T) {
	t.Parallel()
	q := newQueue(t, nil)
	config := q.config
	config.Exchange.GenerateName = func(string) string { return q.name }
	publisher := newPublisher(t, config)

	require.ErrorContains(t, publisher.Publish("orders", message.NewMessage("1", nil)), "no exchange '"+q.name)

	require.NoError(t, q.ExchangeDeclare(q.name, "direct", false, true, false, false, nil))
	err := publisher.Publish("orders", message.NewMessage("1", nil))
	require.ErrorContains(t, err, strconv.Quote(q.name)+` with routing key "orders"`)

	require.NoError(t, q.QueueBind(q.name, "orders", q.name, false, nil))
	require.NoError(t, publisher.Publish("orders", message.NewMessage("1", nil)))
	require.NoError(t, q.get().Ack(false))
}

func TestPublishFailsIfTheQueueIsFull(t *testing.T) {
	t.Parallel()
	q := newQueue(t, amqp091.Table{"x-max-length": 1, "x-overflow": "reject-publish"})
	publisher := newPublisher(t, q.config)
	messages := []*message.Message{message.NewMessage("1", nil), message.NewMessage("2", nil), message.NewMessage("3", nil)}

	require.ErrorContains(t, publisher.Publish(q.name, messages...), `message "2"`)
}

// Otherwise each new attempt would publish the others again.
func TestPublishSendsAllMessagesOrNone(t *testing.T) {
	t.Parallel()
	q := newQueue(t, nil)
	publisher := newPublisher(t, q.config)
	large := withMetadata("own", strings.Repeat("o", 200_000))

	require.ErrorContains(t, publisher.Publish(q.name, message.NewMessage("1", nil), large), "too large")

	state, err := q.state(q.name)
	require.NoError(t, err)
	require.Zero(t, state.Messages)
}

func TestPublishConnectsAgain(t *testing.T) {
	t.Parallel()
	q := newQueue(t, nil)
	sockets := &sockets{}
	q.config.Connection.AmqpConfig = &amqp091.Config{Dial: sockets.dial}
	publisher := newPublisher(t, q.config)
	require.NoError(t, publisher.Publish(q.name, message.NewMessage("1", nil)))

	sockets.breakAll()

	await(t, func() bool { return publisher.Publish(q.name, message.NewMessage("2", nil)) == nil })
}

// Errors belong to the message that RabbitMQ has returned.
func TestPublishFromSeveralGoroutines(t *testing.T) {
	t.Parallel()
	q := newQueue(t, nil)
	publisher := newPublisher(t, q.config)
	var publishing sync.WaitGroup
	for i := range 8 {
		publishing.Go(func() {
			for range 50 {
				if i%2 == 0 {
					require.NoError(t, publisher.Publish(q.name, message.NewMessage("1", nil)))
				} else {
					require.Error(t, publisher.Publish(q.name+".missing", message.NewMessage("1", nil)))
				}
			}
		})
	}
	publishing.Wait()

	state, err := q.state(q.name)
	require.NoError(t, err)
	require.Equal(t, 4*50, state.Messages)
}

// sockets are connections that a test can break.
type sockets struct {
	// isDown refuses new connections.
	isDown atomic.Bool

	mu   sync.Mutex
	open []net.Conn
}

func (s *sockets) dial(network, address string) (net.Conn, error) {
	if s.isDown.Load() {
		return nil, net.ErrClosed
	}
	conn, err := amqp091.DefaultDial(patience)(network, address)
	if err != nil {
		return nil, err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.open = append(s.open, conn)
	return conn, nil
}

func (s *sockets) breakAll() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, conn := range s.open {
		_ = conn.Close()
	}
	s.open = nil
}
