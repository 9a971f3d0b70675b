package nats_test

import (
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-nats/v2/pkg/jetstream"
	watermillnats "github.com/ThreeDotsLabs/watermill-nats/v2/pkg/nats"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/nats-io/nats.go"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/integration/internal/wiringtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
	"github.com/watermill-idempotency/idempotency/parking"
)

func TestSharedConsumers(t *testing.T) {
	t.Parallel()
	wiringtest.RunShared(t, "QueueGroupPrefix", withOptions(nats.ManualAck()))
}

func TestSharedQueueGroupsWithoutJetStream(t *testing.T) {
	t.Parallel()
	wiringtest.RunShared(t, "QueueGroupPrefix", withoutJetStream)
}

func TestConsumersOfTheInstance(t *testing.T) {
	t.Parallel()
	withoutGroup := func(subscriber wiringtest.Subscriber) wiringtest.Subscriber {
		return func(t *testing.T, topic, _ string) message.Subscriber {
			t.Helper()
			return subscriber(t, topic, "")
		}
	}

	wiringtest.RunOwnQueue(t, "JetStream.DurablePrefix", withoutGroup(withOptions(nats.ManualAck())))
	wiringtest.RunOwnQueue(t, "has no QueueGroupPrefix", withoutGroup(withoutJetStream))
	wiringtest.RunOwnQueue(t, "EphemeralConsumer", withInitializer(nil))

	for _, durable := range []wiringtest.Subscriber{
		withOptions(nats.ManualAck(), nats.Durable("shop")),
		withInitializer(jetstream.GroupedConsumer("shop")),
	} {
		topic := wiringtest.NewTopic()
		require.NoError(t, wiringtest.New(t, idempotencytest.NewMemStore()).Add("ship", topic, durable(t, topic, "")).Start(t))
	}
}

// ownOption stands for an option that the user has wrapped, which we can't look into.
type ownOption struct{ nats.SubOpt }

func TestAutomaticAcks(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		options   []nats.SubOpt
		isRefused bool
	}{
		"Default":      {isRefused: true},
		"OtherOptions": {options: []nats.SubOpt{nats.DeliverAll(), nats.AckExplicit(), nats.AckWait(time.Minute), nil}, isRefused: true},
		"ManualAck":    {options: []nats.SubOpt{nats.AckWait(time.Minute), nats.ManualAck(), nats.DeliverAll()}},
		"OwnOption":    {options: []nats.SubOpt{ownOption{nats.ManualAck()}}},
		"AckNone":      {options: []nats.SubOpt{nats.AckNone()}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			topic := wiringtest.NewTopic()
			subscriber := parking.Wrap(wiringtest.UserWrapper{Subscriber: withOptions(c.options...)(t, topic, topic)})

			err := wiringtest.New(t, idempotencytest.NewMemStore()).Add("ship", topic, subscriber).Start(t, "ship")

			if c.isRefused {
				wiringtest.RequireRefusal(t, err, `"ship"`, "add nats.ManualAck()")
			} else {
				require.NoError(t, err)
			}
		})
	}

	t.Run("Unprotected", func(t *testing.T) {
		t.Parallel()
		topic := wiringtest.NewTopic()
		service := wiringtest.New(t, idempotencytest.NewMemStore()).
			Add("ship", topic, withOptions(nats.ManualAck())(t, topic, "ship")).Add("log", topic, withOptions()(t, topic, "log"))

		require.NoError(t, service.Start(t, "ship"))
	})
}

func withOptions(options ...nats.SubOpt) wiringtest.Subscriber {
	return func(t *testing.T, topic, group string) message.Subscriber {
		t.Helper()
		addStream(t, topic)
		return newSubscriber(t, group, watermillnats.JetStreamConfig{DurablePrefix: group, SubscribeOptions: options})
	}
}

func withoutJetStream(t *testing.T, _, group string) message.Subscriber {
	t.Helper()
	return newSubscriber(t, group, watermillnats.JetStreamConfig{Disabled: true})
}

func newSubscriber(t *testing.T, group string, config watermillnats.JetStreamConfig) message.Subscriber {
	t.Helper()
	subscriber, err := watermillnats.NewSubscriber(watermillnats.SubscriberConfig{
		URL: servers.Address(t, servers.NATS), QueueGroupPrefix: group, JetStream: config,
	}, nil)
	require.NoError(t, err)
	t.Cleanup(func() { _ = subscriber.Close() })
	return subscriber
}

func withInitializer(initializer jetstream.ResourceInitializer) wiringtest.Subscriber {
	return func(t *testing.T, topic, _ string) message.Subscriber {
		t.Helper()
		addStream(t, topic)
		subscriber, err := jetstream.NewSubscriber(jetstream.SubscriberConfig{
			URL: servers.Address(t, servers.NATS), ResourceInitializer: initializer, Logger: watermill.NopLogger{},
		})
		require.NoError(t, err)
		t.Cleanup(func() { _ = subscriber.Close() })
		return subscriber
	}
}

// addStream may be called again for the same topic.
func addStream(t *testing.T, topic string) {
	t.Helper()
	conn, err := nats.Connect(servers.Address(t, servers.NATS))
	require.NoError(t, err)
	t.Cleanup(conn.Close)
	js, err := conn.JetStream()
	require.NoError(t, err)

	_, err = js.AddStream(&nats.StreamConfig{Name: topic, Subjects: []string{topic}, Storage: nats.MemoryStorage})
	require.NoError(t, err)
	t.Cleanup(func() { _ = js.DeleteStream(topic) })
}
