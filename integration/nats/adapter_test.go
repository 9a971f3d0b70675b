package nats_test

import (
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	watermillnats "github.com/ThreeDotsLabs/watermill-nats/v2/pkg/nats"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/nats-io/nats.go"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/shoptest"
)

var jetStream = shoptest.Adapter{Name: "NATS", Server: "nats", Open: newNATS, MissesKills: true}

// natsBroker has a stream and a durable consumer for each topic, both with the topic's name.
type natsBroker struct {
	shoptest.Place
	js nats.JetStreamContext
}

func newNATS(t *testing.T, p shoptest.Place) shoptest.Broker {
	t.Helper()
	conn, err := nats.Connect(p.Address, natsOptions...)
	require.NoError(t, err)
	t.Cleanup(conn.Close)
	js, err := conn.JetStream()
	require.NoError(t, err)
	return &natsBroker{Place: p, js: js}
}

// natsOptions let clients reconnect for as long as it takes. By default they give up after two minutes.
var natsOptions = []nats.Option{nats.MaxReconnects(-1), nats.ReconnectWait(100 * time.Millisecond), nats.RetryOnFailedConnect(true)}

// Create makes the consumer, because watermill-nats deletes those that it has made itself when the first instance stops.
func (b *natsBroker) Create(t *testing.T, topic string) {
	t.Helper()
	_, err := b.js.AddStream(&nats.StreamConfig{Name: topic, Subjects: []string{topic}})
	require.NoError(t, err)
	t.Cleanup(func() { _ = b.js.DeleteStream(topic) })
	_, err = b.js.AddConsumer(topic, &nats.ConsumerConfig{
		Durable: topic, DeliverGroup: topic, DeliverSubject: "deliver." + topic,
		AckPolicy: nats.AckExplicitPolicy, AckWait: b.AckDeadline, MaxAckPending: 4, // else it counts while messages queue in the client
	})
	require.NoError(t, err)
}

func (b *natsBroker) Publisher(t *testing.T) message.Publisher {
	t.Helper()
	publisher, err := watermillnats.NewPublisher(watermillnats.PublisherConfig{URL: b.Address, NatsOptions: natsOptions}, watermill.NopLogger{})
	require.NoError(t, err)
	return publisher
}

func (b *natsBroker) Subscriber(t *testing.T, topic string) message.Subscriber {
	t.Helper()
	subscriber, err := watermillnats.NewSubscriber(watermillnats.SubscriberConfig{
		URL: b.Address, NatsOptions: natsOptions, AckWaitTimeout: b.AckDeadline, QueueGroupPrefix: topic,
		JetStream: watermillnats.JetStreamConfig{DurablePrefix: topic, SubscribeOptions: []nats.SubOpt{nats.ManualAck()}},
	}, watermill.NopLogger{})
	require.NoError(t, err)
	return subscriber
}

func (b *natsBroker) Unacked(t *testing.T, topic string) int {
	t.Helper()
	info, err := b.js.ConsumerInfo(topic, topic)
	require.NoError(t, err)
	return int(info.NumPending) + info.NumAckPending
}
