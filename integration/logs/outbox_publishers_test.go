//nolint:paralleltest // The default logger belongs to the process.
package logs

import (
	"strings"
	"testing"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	amqp3 "github.com/ThreeDotsLabs/watermill-amqp/v3/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/killtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/outboxtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
	"github.com/watermill-idempotency/idempotency/outbox"
)

func kafkaWithAcks(t *testing.T, acks sarama.RequiredAcks) message.Publisher {
	t.Helper()
	config := kafka.DefaultSaramaSyncPublisherConfig()
	config.Producer.RequiredAcks = acks
	addresses := strings.Split(servers.Address(t, servers.Kafka), ",")
	return killtest.Must(kafka.NewPublisher(kafka.PublisherConfig{Brokers: addresses, OverwriteSaramaConfig: config}, nil))
}

// The outbox reads these settings from private fields, which no compiler checks.
func TestOutboxRefusesPublishersThatDoNotWait(t *testing.T) {
	type decorator struct{ message.Publisher }
	type byTopic struct {
		message.Publisher

		_ map[string]message.Publisher
	}
	watermillAMQP := func(changes ...func(*amqp.Config)) message.Publisher {
		return killtest.Must(amqp.NewPublisher(queueConfig(t, changes...), watermill.NopLogger{}))
	}
	transformed := killtest.Must(message.MessageTransformPublisherDecorator(func(*message.Message) {})(watermillAMQP()))
	version3 := killtest.Must(amqp3.NewPublisher(amqp3.NewDurableQueueConfig(servers.Address(t, servers.RabbitMQ)), watermill.NopLogger{}))

	s := newService(t)
	db := stdlib.OpenDBFromPool(s.pool)
	defer func() { require.NoError(t, db.Close()) }()

	for name, test := range map[string]struct {
		broker message.Publisher
		advice string
	}{
		"watermill-amqp":    {watermillAMQP(), "amqpmessage.NewPublisher"},
		"watermill-amqp v3": {version3, "amqpv3.NewPublisher"},
		"decorated":         {&decorator{transformed}, "amqpmessage.NewPublisher"},
		"one of several":    {byTopic{Publisher: watermillAMQP()}, ""},
		"confirms":          {watermillAMQP(func(c *amqp.Config) { c.Publish.ConfirmDelivery = true }), ""},
		"transactions":      {watermillAMQP(func(c *amqp.Config) { c.Publish.Transactional = true }), ""},
		"NoResponse":        {kafkaWithAcks(t, sarama.NoResponse), "sarama.WaitForAll"},
		"WaitForLocal":      {kafkaWithAcks(t, sarama.WaitForLocal), ""},
	} {
		_, err := outbox.OpenPublisher(t.Context(), db, test.broker, outbox.WithSchema(s.topic))
		require.NoError(t, test.broker.Close())

		if test.advice == "" {
			require.NoError(t, err, name)
			continue
		}
		require.ErrorIs(t, err, idempotency.ErrSetup, name)
		require.ErrorContains(t, err, test.advice, name)
	}
}

// A process that only serves an API may share its wiring with one that runs the router.
func TestOpenForwardsToARealBrokerWithoutARouter(t *testing.T) {
	s := newService(t)
	db := stdlib.OpenDBFromPool(s.pool)
	defer func() { require.NoError(t, db.Close()) }()
	box := outboxtest.Open(t, db, outbox.WithSchema(s.topic))
	tx := killtest.Must(db.BeginTx(t.Context(), nil))
	require.NoError(t, box.Publish(s.topic, message.NewMessageWithContext(outbox.InTx(t.Context(), tx), "", nil)))
	require.NoError(t, tx.Commit())

	idem := killtest.Must(idempotency.New(s.store, idempotency.WithSubscriberPrefix("api.")))
	idem.Install(message.NewDefaultRouter(nil))
	publisher, err := outbox.Open(t.Context(), idem, kafkaWithAcks(t, sarama.WaitForAll))
	require.NoError(t, err)

	outboxtest.AwaitEmpty(t, box)
	require.NoError(t, publisher.Shutdown())
	require.NoError(t, publisher.Shutdown())
}
