package outbox_test

import (
	"bufio"
	"context"
	"database/sql"
	"os"
	"strings"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"
	amqp091 "github.com/rabbitmq/amqp091-go"

	"github.com/watermill-idempotency/idempotency/amqpmessage"
	"github.com/watermill-idempotency/idempotency/integration/internal/killtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/nettest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
	"github.com/watermill-idempotency/idempotency/kafkamessage"
	"github.com/watermill-idempotency/idempotency/outbox"
)

// service forwards the outbox. The lines of its input cut and restore its connections.
type service struct {
	Database, Broker string

	// Name marks the instance's messages and database sessions.
	Name string
}

func (s service) Serve(ctx context.Context, _ killtest.Random) error {
	var toDatabase, toBroker nettest.Network

	config := killtest.Must(pgx.ParseConfig(s.Database + "&application_name=" + s.Name))
	config.DialFunc = toDatabase.DialContext
	publisher := openOutbox(ctx, stdlib.OpenDB(*config), s.connect(&toBroker))
	publisher.Start(ctx, nil)
	killtest.Report("started", "")

	commands := map[string]func(){
		"cut-database": func() { toDatabase.Down() },
		"cut-broker":   func() { toBroker.Down() },
		"restore":      func() { toDatabase.Up(); toBroker.Up() },
	}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		commands[lines.Text()]()
		killtest.Report("obeyed", "")
	}
	return publisher.Shutdown()
}

func openOutbox(ctx context.Context, db *sql.DB, broker message.Publisher) *outbox.Publisher {
	byKey := outbox.WithKey(func(_ string, msg *message.Message) string { return keyOf(msg) })
	return killtest.Must(outbox.OpenPublisher(ctx, db, broker, byKey))
}

// keyOf returns "7" for the messages "7/1" and "7/2".
func keyOf(msg *message.Message) string {
	key, _, _ := strings.Cut(msg.UUID, "/")
	return key
}

func (s service) connect(network *nettest.Network) message.Publisher {
	if s.Broker == "rabbitmq" {
		config := amqp.NewDurablePubSubConfig(os.Getenv(string(servers.RabbitMQ)), nil)
		config.Connection.AmqpConfig = &amqp091.Config{Dial: network.Dial}
		return stampingPublisher{Publisher: killtest.Must(amqpmessage.NewPublisher(config)), sender: s.Name}
	}

	publisher, _, err := kafkamessage.NewPubSub(kafkamessage.Config{
		Brokers:   kafkaAddresses(),
		Marshaler: kafka.NewWithPartitioningMarshaler(func(_ string, msg *message.Message) (string, error) { return keyOf(msg), nil }),
		Configure: func(config *sarama.Config) {
			config.Net.Proxy.Enable, config.Net.Proxy.Dialer = true, network

			// The outbox would otherwise notice only a long outage.
			config.Producer.Retry.Max, config.Metadata.Retry.Max = 1, 0
		},
	})
	return stampingPublisher{Publisher: killtest.Must(publisher, err), sender: s.Name}
}

func kafkaAddresses() []string { return strings.Split(os.Getenv(string(servers.Kafka)), ",") }

// stampingPublisher tells the test who has sent each message, and when a call fails.
type stampingPublisher struct {
	message.Publisher

	sender string
}

func (p stampingPublisher) Publish(topic string, messages ...*message.Message) error {
	for _, msg := range messages {
		msg.Metadata.Set("sender", p.sender)
	}

	err := p.Publisher.Publish(topic, messages...)
	if err != nil {
		killtest.Report("failed", "")
	}
	return err
}
