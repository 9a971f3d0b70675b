// Package paritytest compares the subscribers of this library with those of Watermill, which they replace.
package paritytest

import (
	"path"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/tests"
	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/watermill-idempotency/idempotency/internal/testkit/nettest"
)

const (
	// AtOnce is how many messages our subscribers give to handlers at once.
	AtOnce = 4

	// Partitions is the number of partitions of a Kafka topic. Even keys are in the first one, and odd keys in the second.
	Partitions = 2
)

// Leaks has the goroutines that [WatermillSuite] leaves behind. It stops reading its merged subscriptions while duplicates still arrive.
var Leaks = []goleak.Option{
	goleak.IgnoreAnyFunction("github.com/ThreeDotsLabs/watermill/internal/subscriber.(*multiplier).Subscribe.func2"),
	goleak.IgnoreAnyFunction("github.com/ThreeDotsLabs/watermill/internal/subscriber.(*multiplier).Subscribe.func3"),
}

// Broker makes clients. The payload of a message is its key.
type Broker struct {
	Publisher        func(t *testing.T) message.Publisher
	Watermills, Ours NewSubscriber
	Remove           func(t *testing.T, topic, group string)

	// Restarts is the length of a loop of crashes or deployments.
	Restarts int
	// HasPartitions is false if a topic is one queue, which all subscribers of a group share.
	HasPartitions bool
}

// NewSubscriber makes one of the subscribers that are compared.
type NewSubscriber func(t *testing.T, c Client) (Subscriber, error)

// Subscriber can create its topics.
type Subscriber interface {
	message.Subscriber
	message.SubscribeInitializer
}

// Client is the configuration of a subscriber that all brokers have in common.
type Client struct {
	Group   string
	Network *nettest.Network
	Log     watermill.LoggerAdapter

	// Decode runs at the end of the unmarshaler.
	Decode func(*message.Message) error
}

// NewClient returns a client that meets no trouble.
func NewClient(group string) Client {
	return Client{Group: group, Network: new(nettest.Network), Decode: func(*message.Message) error { return nil }}
}

// KeyOf returns the ordering key of a message.
func KeyOf(msg *message.Message) string { return string(msg.Payload) }

// WatermillSuite runs Watermill's own tests on our subscriber. The suite has fixed timeouts, so the test must not be parallel. It skips
// its test of broker restarts, which TestBrokers has, and that of subscribers without a group.
func WatermillSuite(t *testing.T, b Broker) {
	t.Helper()
	inGroup := func(t *testing.T, group string) (message.Publisher, message.Subscriber) {
		s, err := b.Ours(t, NewClient(group))
		require.NoError(t, err)
		publisher := b.Publisher(t)
		t.Cleanup(func() {
			require.NoError(t, s.Close())
		})
		return publisher, tidy{s, func(topic string) { t.Cleanup(func() { b.Remove(t, topic, group) }) }}
	}
	features := tests.Features{
		ConsumerGroups:                      true,
		Persistent:                          true,
		GuaranteedOrder:                     true,
		GuaranteedOrderWithSingleSubscriber: !b.HasPartitions,
		ForceShort:                          true,
	}
	// The name of each test ends with a UUID.
	tests.TestPubSub(t, features, func(t *testing.T) (message.Publisher, message.Subscriber) { return inGroup(t, path.Base(t.Name())) }, inGroup)
}

// tidy is a subscriber whose topics are removed after the test.
type tidy struct {
	Subscriber
	removeLater func(topic string)
}

func (s tidy) SubscribeInitialize(topic string) error {
	s.removeLater(topic)
	return s.Subscriber.SubscribeInitialize(topic)
}
