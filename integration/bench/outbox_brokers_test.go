package bench

import (
	"context"
	"errors"
	"io"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/amqpmessage"
	"github.com/watermill-idempotency/idempotency/integration/internal/brokers"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
)

type dialer interface {
	Dial(network, address string) (net.Conn, error)
}

// sendPageFunc sends messages as one batch with the broker's own client, and waits for its answers.
type sendPageFunc func(page []pageRow) error

// outboxBrokers create a topic, and return a publisher and a hand-written sender for it.
var outboxBrokers = map[string]func(b *testing.B, topic string, d dialer) (message.Publisher, sendPageFunc){
	"rabbitmq": connectRabbitMQ,
	"kafka":    connectKafka,
}

func connectRabbitMQ(b *testing.B, topic string, d dialer) (message.Publisher, sendPageFunc) {
	b.Helper()
	config := amqp.NewDurableQueueConfig(servers.Address(b, servers.RabbitMQ))
	config.Connection.AmqpConfig = &amqp091.Config{Dial: d.Dial}
	admin, err := amqp091.DialConfig(config.Connection.AmqpURI, amqp091.Config{Dial: d.Dial})
	require.NoError(b, err)
	channel, err := admin.Channel()
	require.NoError(b, err)
	_, err = channel.QueueDeclare(topic, true, false, false, false, amqp091.Table{"x-queue-type": "quorum"})
	require.NoError(b, err)
	b.Cleanup(func() {
		_, err := channel.QueueDelete(topic, false, false, false)
		require.NoError(b, errors.Join(err, admin.Close()))
	})
	publisher, err := amqpmessage.NewPublisher(config)
	require.NoError(b, err)
	b.Cleanup(func() { require.NoError(b, publisher.Close()) })

	require.NoError(b, channel.Confirm(false))
	return publisher, func(page []pageRow) (err error) {
		confirmations := make([]*amqp091.DeferredConfirmation, len(page))
		for i, row := range page {
			publishing := amqp091.Publishing{DeliveryMode: amqp091.Persistent, MessageId: row.UUID, Body: row.Payload}
			if confirmations[i], err = channel.PublishWithDeferredConfirm("", topic, true, false, publishing); err != nil {
				return err
			}
		}
		for _, confirmation := range confirmations {
			if !confirmation.Wait() {
				return errors.New("RabbitMQ rejected a message")
			}
		}
		return nil
	}
}

func connectKafka(b *testing.B, topic string, d dialer) (message.Publisher, sendPageFunc) {
	b.Helper()
	addresses := strings.Split(servers.Address(b, servers.Kafka), ",")
	config := kafka.DefaultSaramaSyncPublisherConfig()
	config.Producer.RequiredAcks = sarama.WaitForAll
	config.Net.Proxy.Enable, config.Net.Proxy.Dialer = true, d
	admin, err := sarama.NewClusterAdmin(addresses, config)
	require.NoError(b, err)
	require.NoError(b, admin.CreateTopic(topic, &sarama.TopicDetail{NumPartitions: 4, ReplicationFactor: 1}, false))
	require.NoError(b, admin.Close())
	b.Cleanup(func() {
		// The broker closes idle connections.
		admin, err := sarama.NewClusterAdmin(addresses, config)
		require.NoError(b, err)
		require.NoError(b, errors.Join(admin.DeleteTopic(topic), admin.Close()))
	})
	require.NoError(b, brokers.AwaitLeaders(topic))
	publisher, err := kafka.NewPublisher(kafka.PublisherConfig{
		Brokers: addresses, OverwriteSaramaConfig: config,
		Marshaler: kafka.NewWithPartitioningMarshaler(func(_ string, msg *message.Message) (string, error) { return msg.UUID, nil }),
	}, nil)
	require.NoError(b, err)
	producer, err := sarama.NewSyncProducer(addresses, config)
	require.NoError(b, err)
	b.Cleanup(func() { require.NoError(b, errors.Join(publisher.Close(), producer.Close())) })

	return publisher, func(page []pageRow) error {
		records := make([]*sarama.ProducerMessage, len(page))
		for i, row := range page {
			records[i] = &sarama.ProducerMessage{Topic: topic, Key: sarama.StringEncoder(row.UUID), Value: sarama.ByteEncoder(row.Payload)}
		}
		return producer.SendMessages(records)
	}
}

// delayLine delays each answer by brokerDistance. As on a network, the delays of several answers overlap.
type delayLine struct{}

func (delayLine) Dial(network, address string) (net.Conn, error) {
	server, err := new(net.Dialer).DialContext(context.Background(), network, address)
	if err != nil {
		return nil, err
	}
	type packet struct {
		data []byte
		due  time.Time
	}
	packets := make(chan packet, 1000)
	go func() {
		defer close(packets)
		for buffer := make([]byte, 64<<10); ; {
			n, err := server.Read(buffer)
			if err != nil {
				return
			}
			packets <- packet{append([]byte(nil), buffer[:n]...), time.Now().Add(brokerDistance)}
		}
	}()
	answers, line := io.Pipe()
	go func() {
		for p := range packets {
			<-time.After(time.Until(p.due))
			_, _ = line.Write(p.data)
		}
		_ = line.Close()
	}()
	return delayedConn{server, answers}, nil
}

type delayedConn struct {
	net.Conn
	answers *io.PipeReader
}

func (c delayedConn) Read(data []byte) (int, error) { return c.answers.Read(data) }

func (c delayedConn) Close() error { return errors.Join(c.answers.Close(), c.Conn.Close()) }
