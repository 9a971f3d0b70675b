package outbox_test

import (
	"bufio"
	"context"
	"database/sql"
	"net"
	"os"
	"strings"
	"sync/atomic"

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
	var toDatabase nettest.Network
	var toBroker lossyNetwork

	config := killtest.Must(pgx.ParseConfig(s.Database + "&application_name=" + s.Name))
	config.DialFunc = toDatabase.DialContext
	publisher := openOutbox(ctx, stdlib.OpenDB(*config), s.connect(&toBroker))
	publisher.Start(ctx, nil)
	killtest.Report("started", "")

	commands := map[string]func(){
		"cut-database": func() { toDatabase.Down() },
		"cut-broker":   func() { toBroker.isFailing.Store(true) },
		"restore":      func() { toDatabase.Up(); toBroker.isFailing.Store(false) },
	}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		commands[lines.Text()]()
		killtest.Report("obeyed", "")
	}
	return publisher.Shutdown()
}

func openOutbox(ctx context.Context, db *sql.DB, broker message.Publisher, opts ...outbox.Option) *outbox.Publisher {
	byKey := outbox.WithKey(func(_ string, msg *message.Message) string { return keyOf(msg) })
	return killtest.Must(outbox.OpenPublisher(ctx, db, broker, append(opts, byKey)...))
}

// keyOf returns "7" for the messages "7/1" and "7/2".
func keyOf(msg *message.Message) string {
	key, _, _ := strings.Cut(msg.UUID, "/")
	return key
}

func (s service) connect(network *lossyNetwork) message.Publisher {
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

// lossyNetwork makes connections that silently lose a write before they break. Merely closing them
// would still deliver the messages in flight, and so hide a false success.
type lossyNetwork struct {
	isFailing atomic.Bool
}

func (n *lossyNetwork) Dial(network, address string) (net.Conn, error) {
	conn, err := new(net.Dialer).DialContext(context.Background(), network, address)
	if err != nil {
		return nil, err
	}
	return lossyConn{Conn: conn, network: n}, nil
}

// String keeps Sarama's log from reading the field.
func (*lossyNetwork) String() string { return "lossyNetwork" }

type lossyConn struct {
	net.Conn

	network *lossyNetwork
}

func (c lossyConn) Write(data []byte) (int, error) {
	if c.network.isFailing.Load() {
		return len(data), c.Close()
	}
	return c.Conn.Write(data)
}
