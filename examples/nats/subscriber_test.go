package main

import (
	"crypto/rand"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-nats/v2/pkg/nats"
	"github.com/ThreeDotsLabs/watermill/message"
	client "github.com/nats-io/nats.go"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/examples/internal/brokertest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
)

func TestEachHandlerGetsItsEvents(t *testing.T) {
	t.Parallel()
	s := setup(t)
	s.CheckHandlers(s.topic, s.publisher, s.subscribe)
}

func TestRollingDeploymentKeepsTheOrder(t *testing.T) {
	t.Parallel()
	js := setup(t).js
	topic := brokertest.Deploy(t, servers.NATS, func(topic string, logger watermill.LoggerAdapter) (message.Publisher, message.Subscriber, error) {
		publisher, subscriber, err := connect(topic, logger)
		require.NoError(t, err)
		redeliverSoon(t, js, topic)
		return publisher, subscriber, nil
	})
	require.NoError(t, js.DeleteStream(topic))
}

func TestProducersWithoutWatermill(t *testing.T) {
	t.Parallel()
	for name, header := range map[string]func(id string) client.Header{
		"MsgID":          func(id string) client.Header { return client.Header{client.MsgIdHdr: {id}} },
		"RepeatedHeader": func(id string) client.Header { return client.Header{"event_id": {id}, "Tag": {"a", "b"}} },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := setup(t)
			for handler, subject := range map[string]string{"label": s.topic, "dead": s.topic + ".dead"} {
				subscriber, err := s.subscribe(subject, handler)
				require.NoError(t, err)
				s.Handle(handler, subject, subscriber)
			}
			s.Start(s.publisher, s.topic+".dead")

			for _, order := range []string{"O-1", brokertest.Broken} {
				_, err := s.js.PublishMsg(&client.Msg{Subject: s.topic, Header: header(order), Data: []byte(order)})
				require.NoError(t, err)
			}

			require.Equal(t, []string{"O-1"}, s.Await("label", 1))
			require.Equal(t, []string{brokertest.Broken}, s.Await("dead", 1))
		})
	}
}

// redeliverSoon shortens the ack deadline of the consumer "shipping", because an interrupted event would otherwise wait for 30 seconds.
func redeliverSoon(t *testing.T, js client.JetStreamManager, stream string) {
	t.Helper()
	consumer, err := js.ConsumerInfo(stream, "shipping")
	require.NoError(t, err)
	consumer.Config.AckWait = time.Second
	_, err = js.UpdateConsumer(stream, &consumer.Config)
	require.NoError(t, err)
}

// service has a stream with a topic and its dead letters.
type service struct {
	*brokertest.Service
	url, topic string
	js         client.JetStreamContext
	publisher  message.Publisher
}

func setup(t *testing.T) service {
	t.Helper()
	s := service{Service: brokertest.NewService(t, 10), url: servers.Address(t, servers.NATS), topic: rand.Text()}
	conn, err := client.Connect(s.url)
	require.NoError(t, err)
	t.Cleanup(conn.Close)
	s.js, err = conn.JetStream()
	require.NoError(t, err)
	_, err = s.js.AddStream(&client.StreamConfig{Name: s.topic, Subjects: []string{s.topic, s.topic + ".dead"}})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, s.js.DeleteStream(s.topic)) })
	s.publisher, err = nats.NewPublisher(nats.PublisherConfig{URL: s.url}, s.Logger)
	require.NoError(t, err)
	return s
}

func (s service) subscribe(subject, consumer string) (message.Subscriber, error) {
	return newNATSSubscriber(s.js, s.url, subject, consumer, s.Logger)
}
