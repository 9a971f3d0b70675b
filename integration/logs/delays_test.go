//nolint:paralleltest // The default logger belongs to the process.
package logs

import (
	"context"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/amqpmessage"
	"github.com/watermill-idempotency/idempotency/integration/internal/outboxtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
	"github.com/watermill-idempotency/idempotency/outbox"
)

// The library recognizes these publishers by the names of their types, which no compiler checks.
var delayIgnoringPublishers = map[string]func(t *testing.T, topic string) message.Publisher{
	"Kafka":         newWatermillKafkaPublisher,
	"WatermillAMQP": newWatermillAMQPPublisher,
	"AMQPMessage": func(t *testing.T, topic string) message.Publisher {
		t.Helper()
		broker, subscriber := plainRabbitMQ(1)(t, topic)
		require.NoError(t, subscriber.Close())
		return broker
	},
	"AllowUnrouted": func(t *testing.T, topic string) message.Publisher {
		t.Helper()
		servers.Address(t, servers.RabbitMQ)
		return amqpmessage.AllowUnrouted(newPublisher(t, "rabbitmq"), topic)
	},
}

// reminders describes how a handler sends its messages.
type reminders struct {
	isReturned bool
	hasNoDelay bool

	hasNoOutbox bool
	options     []outbox.Option
}

func TestIgnoredDelayIsLoggedOnce(t *testing.T) {
	withDelays := []outbox.Option{outbox.WithDelays()}

	for name, test := range map[string]struct {
		reminders reminders
		warnings  int
	}{
		"Published":               {reminders{}, 1},
		"Returned":                {reminders{isReturned: true}, 1},
		"ReturnedWithoutAnOutbox": {reminders{isReturned: true, hasNoOutbox: true}, 1},
		"PublishedWithTheOption":  {reminders{options: withDelays}, 0},
		"ReturnedWithTheOption":   {reminders{isReturned: true, options: withDelays}, 0},
		"PublishedWithoutADelay":  {reminders{hasNoDelay: true}, 0},
		"ReturnedWithoutADelay":   {reminders{isReturned: true, hasNoOutbox: true, hasNoDelay: true}, 0},
	} {
		for broker, connect := range delayIgnoringPublishers {
			t.Run(name+"/"+broker, func(t *testing.T) {
				s := newService(t)

				test.reminders.send(t, s, connect(t, s.topic))

				require.Len(t, s.log.With("outbox.WithDelays"), test.warnings)
				require.Len(t, s.log.With("outbox.WithDelays", "ERROR"), test.warnings)
			})
		}
	}
}

// send handles three events, and returns once the outbox, if any, has nothing left to forward.
func (r reminders) send(t *testing.T, s *service, broker message.Publisher) {
	t.Helper()
	if r.hasNoOutbox {
		r.handleEvents(t, s, broker)
		return
	}

	db := stdlib.OpenDBFromPool(s.pool)
	defer func() { require.NoError(t, db.Close()) }()
	publisher, err := outbox.OpenPublisher(t.Context(), db, broker, append(r.options, outbox.WithSchema(s.topic))...)
	require.NoError(t, err)
	publisher.Start(t.Context(), s.router)

	r.handleEvents(t, s, publisher)

	box := outboxtest.Open(t, db, outbox.WithSchema(s.topic))
	await.Value(t, 0, func() int { return outboxtest.Backlog(t, box) })
	require.NoError(t, publisher.Shutdown())
}

func (r reminders) handleEvents(t *testing.T, s *service, publisher message.Publisher) {
	t.Helper()

	remind := func(msg *message.Message) ([]*message.Message, error) {
		reminder := r.newMessage(msg.Context())
		if r.isReturned {
			return []*message.Message{reminder}, nil
		}
		return nil, publisher.Publish(s.topic, reminder)
	}
	orders := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, nil)
	s.router.AddHandler("remind", "orders", orders, s.topic, publisher, remind)
	s.start(t)

	for range 3 {
		require.NoError(t, orders.Publish("orders", message.NewMessage(watermill.NewUUID(), nil)))
	}
}

func (r reminders) newMessage(ctx context.Context) *message.Message {
	msg := message.NewMessageWithContext(ctx, watermill.NewUUID(), nil)
	if !r.hasNoDelay {
		delay.Message(msg, delay.For(24*time.Hour))
	}
	return msg
}

func newWatermillKafkaPublisher(t *testing.T, topic string) message.Publisher {
	t.Helper()

	addresses := strings.Split(servers.Address(t, servers.Kafka), ",")
	broker, err := kafka.NewPublisher(kafka.PublisherConfig{Brokers: addresses, Marshaler: kafka.DefaultMarshaler{}}, nil)
	require.NoError(t, err)

	// The first message may fail while the broker creates its topic.
	await.Value(t, nil, func() error { return broker.Publish(topic, message.NewMessage("first", nil)) })
	return broker
}

func newWatermillAMQPPublisher(t *testing.T, _ string) message.Publisher {
	t.Helper()

	config := amqp.NewDurableQueueConfig(servers.Address(t, servers.RabbitMQ))
	broker, err := amqp.NewPublisher(config, watermill.NopLogger{})
	require.NoError(t, err)
	return broker
}
