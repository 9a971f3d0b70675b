package kafkamessage_test

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/contract"
	"github.com/watermill-idempotency/idempotency/internal/fault"
	"github.com/watermill-idempotency/idempotency/kafkamessage"
)

// pubSub calls NewPubSub with the topic's brokers and timeouts.
func (t *topic) pubSub(config kafkamessage.Config) (message.Publisher, message.Subscriber) {
	t.Helper()
	if config.Brokers == nil {
		config.Brokers = t.brokers
	}
	configure := config.Configure
	config.Configure = func(c *sarama.Config) {
		c.Consumer.Offsets.AutoCommit.Interval = t.config.Consumer.Offsets.AutoCommit.Interval
		c.Consumer.Group.Session.Timeout = t.config.Consumer.Group.Session.Timeout
		if configure != nil {
			configure(c)
		}
	}

	publisher, subscriber, err := kafkamessage.NewPubSub(config)
	require.NoError(t, err)
	require.IsType(t, &kafka.Publisher{}, publisher, "the outbox must know that it keeps messages")
	t.Cleanup(func() {
		require.NoError(t, subscriber.Close())
		require.NoError(t, publisher.Close())
	})
	return publisher, subscriber
}

// asHandler returns the context that a middleware with WithOrderingKey("order_id") subscribes with.
func (t *topic) asHandler(subscriberID string, admit func(feed contract.Feed) error) context.Context {
	limit := &contract.Limit{Slots: make(chan struct{}, 4)}
	orderID := func(msg *message.Message) string { return msg.Metadata.Get("order_id") }

	ctx := context.WithValue(t.Context(), contract.OrderFuncKey{}, orderID)
	return context.WithValue(ctx, contract.ProtectedKey{}, contract.Protected{
		SubscriberID: subscriberID,
		Logger:       t.logger,
		Admit:        admit,
		Limit:        func(message.Subscriber, int) *contract.Limit { return limit },
	})
}

// subscribeAsHandler subscribes in the topic's group, after asking Kafka about it as the middleware does.
func (t *topic) subscribeAsHandler(subscriber message.Subscriber) <-chan *message.Message {
	t.Helper()
	messages, err := subscriber.Subscribe(t.asHandler(t.name, func(feed contract.Feed) error {
		_, err := feed.Exists(t.name)
		return err
	}), t.name)
	require.NoError(t, err)
	return messages
}

// orderEvent returns an event such as "a1", whose order_id is "a".
func orderEvent(id string) *message.Message {
	msg := message.NewMessage(id, nil)
	msg.Metadata.Set("order_id", keyOf(id))
	return msg
}

func TestNewPubSubRefusesBadConfigs(t *testing.T) {
	t.Parallel()
	mock := sarama.NewMockBroker(t, 1)
	t.Cleanup(mock.Close)
	brokers := []string{mock.Addr()}
	configure := func(change func(c *sarama.Config)) kafkamessage.Config {
		return kafkamessage.Config{Brokers: brokers, Configure: change}
	}

	for _, test := range []struct {
		want   string
		config kafkamessage.Config
	}{
		{"Config.Brokers has no address", kafkamessage.Config{}},
		{"Config.Brokers has no address", kafkamessage.Config{Brokers: strings.Split("", ",")}},
		{"Config.Brokers has no address", kafkamessage.Config{Brokers: []string{" "}}},
		{"HOST:PORT", kafkamessage.Config{Brokers: []string{"127.0.0.1"}}},
		{"HOST:PORT", kafkamessage.Config{Brokers: []string{"kafka://" + mock.Addr()}}},
		{"HOST:PORT", kafkamessage.Config{Brokers: []string{mock.Addr() + "," + mock.Addr()}}},
		{"Config.Concurrency", kafkamessage.Config{Brokers: brokers, Concurrency: -1}},
		{"SASL.Password", kafkamessage.Config{Brokers: brokers, User: "shipping"}},
		{"Producer.RequiredAcks", configure(func(c *sarama.Config) { c.Producer.RequiredAcks = sarama.WaitForLocal })},
		{"Producer.Partitioner", configure(func(c *sarama.Config) { c.Producer.Partitioner = sarama.NewRoundRobinPartitioner })},
		{"Consumer.Offsets.Initial", configure(func(c *sarama.Config) { c.Consumer.Offsets.Initial = sarama.OffsetNewest })},
		{"Consumer.IsolationLevel", configure(func(c *sarama.Config) { c.Consumer.IsolationLevel = sarama.ReadUncommitted })},
	} {
		_, _, err := kafkamessage.NewPubSub(test.config)

		require.ErrorIs(t, err, fault.ErrSetup, test.want)
		require.ErrorContains(t, err, test.want)
	}
}

func TestNewPubSubWithTLSAndLogin(t *testing.T) {
	t.Parallel()
	topic := newTopic(t, 1)
	server := httptest.NewTLSServer(nil)
	defer server.Close()
	trusted := x509.NewCertPool()
	trusted.AddCert(server.Certificate())
	config := kafkamessage.Config{
		Brokers:  []string{" " + addresses(t, "IDEMPOTENCY_KAFKA_LOGIN_BROKERS")[0] + " ", ""},
		TLS:      &tls.Config{RootCAs: trusted, ServerName: "example.com", MinVersion: tls.VersionTLS12},
		User:     "idempotency",
		Password: "idempotency",
		Configure: func(c *sarama.Config) {
			c.Net.Proxy.Enable = true
			c.Net.Proxy.Dialer = terminator{&tls.Config{Certificates: server.TLS.Certificates, MinVersion: tls.VersionTLS12}}
		},
	}
	publisher, subscriber := topic.pubSub(config)

	require.NoError(t, publisher.Publish(topic.name, orderEvent("a1")))

	require.Equal(t, []string{"a1"}, take(t, 1, topic.subscribeAsHandler(subscriber)))
	topic.awaitCommitted(1)
}

func TestOrderingKeyIsTheRecordKey(t *testing.T) {
	t.Parallel()
	topic := newTopic(t, 1)
	publisher, subscriber := topic.pubSub(kafkamessage.Config{})
	byUUID := kafka.NewWithPartitioningMarshaler(func(_ string, msg *message.Message) (string, error) { return msg.UUID, nil })
	own, _ := topic.pubSub(kafkamessage.Config{Marshaler: byUUID})
	forwarded, keyed := orderEvent("a1"), orderEvent("d1")
	forwarded.SetContext(topic.asHandler("", nil))
	keyed.SetContext(forwarded.Context())

	require.NoError(t, publisher.Publish(topic.name, forwarded))
	messages := topic.subscribeAsHandler(subscriber)
	require.NoError(t, publisher.Publish(topic.name, orderEvent("b1"), message.NewMessage("c1", nil)))
	require.NoError(t, own.Publish(topic.name, keyed))

	keys := make(map[string]string)
	for range 4 {
		msg := receive(t, messages)
		key, _ := kafka.MessageKeyFromCtx(msg.Context())
		keys[msg.UUID] = string(key)
		msg.Ack()
	}
	require.Equal(t, map[string]string{"a1": "a", "b1": "b", "c1": "", "d1": "d1"}, keys)
}

func TestOrderingKeyOverrulesTheRecordKey(t *testing.T) {
	t.Parallel()
	topic := newTopic(t, 1)
	byUUID := kafka.NewWithPartitioningMarshaler(func(_ string, msg *message.Message) (string, error) { return msg.UUID, nil })
	publisher, subscriber := topic.pubSub(kafkamessage.Config{Marshaler: byUUID})
	require.NoError(t, publisher.Publish(topic.name, orderEvent("a1"), orderEvent("a2"), orderEvent("b1"), orderEvent("b2"), orderEvent("b3")))
	messages := topic.subscribeAsHandler(subscriber)

	// All of b passes while a1 is running.
	var running *message.Message
	var passed []string
	for range 4 {
		if msg := receive(t, messages); msg.UUID == "a1" {
			running = msg
		} else {
			passed = append(passed, msg.UUID)
			msg.Ack()
		}
	}
	require.Equal(t, []string{"b1", "b2", "b3"}, passed)

	running.Ack()
	require.Equal(t, []string{"a2"}, take(t, 1, messages))
}

func TestNewPubSubDescribesItsGroups(t *testing.T) {
	t.Parallel()
	topic, other := newTopic(t, 2), newTopic(t, 1)
	group := " zażółć/" + topic.name + " 1"
	publisher, subscriber := topic.pubSub(kafkamessage.Config{})
	_, observer := topic.pubSub(kafkamessage.Config{})
	type facts struct{ exists, hasEvents, hasOldEvents bool }
	inspect := func(name string) (f facts) {
		_, err := observer.Subscribe(topic.asHandler(group, func(feed contract.Feed) (err error) {
			f.exists, err = feed.Exists(feed.NameFor(group))
			require.NoError(t, err)
			f.hasEvents, err = feed.HasEventsBefore(time.Now().Add(time.Hour))
			require.NoError(t, err)
			f.hasOldEvents, err = feed.HasEventsBefore(time.Now().Add(-time.Hour))
			require.NoError(t, err)
			return fault.ErrSetup
		}), name)
		require.ErrorIs(t, err, fault.ErrSetup)
		return f
	}
	require.Equal(t, facts{}, inspect(topic.name))

	require.NoError(t, publisher.Publish(topic.name, orderEvent("a1")))
	messages, err := subscriber.Subscribe(topic.asHandler(group, func(contract.Feed) error { return nil }), topic.name)
	require.NoError(t, err)
	msg := receive(t, messages)
	require.Equal(t, facts{exists: true, hasEvents: true}, inspect(topic.name), "the group has a member")

	msg.Ack()
	require.NoError(t, subscriber.Close())
	require.Equal(t, facts{exists: true, hasEvents: true}, inspect(topic.name), "the group has an offset")
	require.Equal(t, facts{}, inspect(other.name))
}

func TestNewPubSubRefusesSubscriptionsWithoutAGroupName(t *testing.T) {
	t.Parallel()
	topic := newTopic(t, 1)
	_, subscriber := topic.pubSub(kafkamessage.Config{})

	_, unprotectedErr := subscriber.Subscribe(t.Context(), topic.name)
	_, blankErr := subscriber.Subscribe(topic.asHandler(" ", nil), topic.name)

	require.ErrorIs(t, unprotectedErr, fault.ErrSetup)
	require.ErrorContains(t, unprotectedErr, "use a subscriber from Parallel")
	require.ErrorIs(t, blankErr, fault.ErrSetup)
	require.ErrorContains(t, blankErr, "blank subscriber ID")
}
