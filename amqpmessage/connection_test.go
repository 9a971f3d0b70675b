package amqpmessage_test

import (
	"crypto/tls"
	"net"
	"reflect"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp091 "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/amqpmessage"
)

// A new field may be one that the client writes to, or that changes what an ack means.
func TestEachSettingOfTheClientIsReviewed(t *testing.T) {
	t.Parallel()
	reviewed := strings.Fields("SASL Vhost ChannelMax FrameSize Heartbeat TLSClientConfig Properties Locale Dial Recovery")
	for _, field := range reflect.VisibleFields(reflect.TypeFor[amqp091.Config]()) {
		require.Contains(t, reviewed, field.Name)
	}
}

// Connections that shared the map would kill the process when they reconnect together.
func TestConnectionsLeaveTheConfigurationAlone(t *testing.T) {
	t.Parallel()
	q := newQueue(t, nil)
	uri, err := amqp091.ParseURI(q.config.Connection.AmqpURI)
	require.NoError(t, err)
	configure := func() *amqp091.Config {
		return &amqp091.Config{
			Properties: amqp091.Table{"connection_name": "shipping"}, SASL: []amqp091.Authentication{uri.PlainAuth()}, Recovery: &amqp091.Recovery{},
		}
	}
	q.config.Connection.AmqpConfig = configure()
	publisher, err := amqpmessage.NewPublisherWithLogger(q.config, watermill.NopLogger{})
	require.NoError(t, err)

	require.NoError(t, publisher.Publish(q.name, message.NewMessage("1", nil)))
	receive(t, q.subscribeWith(q.config))
	require.NoError(t, publisher.Close())

	require.Equal(t, configure(), q.config.Connection.AmqpConfig)
}

// The name of the first server would otherwise be expected of all others.
func TestConnectionsLeaveTheTLSConfigurationAlone(t *testing.T) {
	t.Parallel()
	// The client sets the name before its handshake, so the test needs no server.
	hangUp := func(string, string) (net.Conn, error) {
		client, server := net.Pipe()
		return client, server.Close()
	}
	shared := &tls.Config{MinVersion: tls.VersionTLS12}
	for _, connection := range []amqp.ConnectionConfig{
		{AmqpURI: "amqps://unused", AmqpConfig: &amqp091.Config{Dial: hangUp}, TLSConfig: shared},
		{AmqpURI: "amqps://unused", AmqpConfig: &amqp091.Config{Dial: hangUp, TLSClientConfig: shared}},
	} {
		config := amqp.NewDurableQueueConfig("")
		config.Connection = connection
		publisher, err := amqpmessage.NewPublisher(config)
		require.NoError(t, err)

		require.Error(t, publisher.Publish("orders", message.NewMessage("1", nil)))

		require.Empty(t, shared.ServerName)
	}
}

// With the client's recovery, the channel would stay open, and the ack of message 0 would remove the one that has its tag now.
func TestALateAckRemovesNoOtherMessageDespiteRecovery(t *testing.T) {
	t.Parallel()
	q, sockets := newQueue(t, nil), &sockets{}
	q.fill("a")
	q.config.Connection.AmqpConfig = &amqp091.Config{Dial: sockets.dial, Recovery: &amqp091.Recovery{}}
	var log logText
	subscriber, err := amqpmessage.ParallelByKey(q.config, 4, keyOf, watermill.NewSlogLogger(log.logger()))
	require.NoError(t, err)
	defer func() { _ = subscriber.Close() }()
	messages, err := subscriber.Subscribe(t.Context(), q.name)
	require.NoError(t, err)
	old := receive(t, messages)

	sockets.isDown.Store(true)
	sockets.breakAll()
	require.NoError(t, q.get().Ack(false))
	q.send(q.name, amqp091.Publishing{MessageId: "1", Headers: amqp091.Table{"key": "b"}})
	q.send(q.name, amqp091.Publishing{MessageId: "2", Headers: amqp091.Table{"key": "a"}})
	sockets.isDown.Store(false)
	require.Equal(t, "1", receive(t, messages).UUID)
	old.Ack()
	require.Equal(t, "2", receive(t, messages).UUID)
	require.NoError(t, subscriber.Close())

	require.Equal(t, "1", q.get().MessageId)
	require.Contains(t, log.String(), "ignores Connection.AmqpConfig.Recovery")
}
