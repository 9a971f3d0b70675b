// Package parity compares the subscribers of this library with those of Watermill, which they replace.
package parity_test

import (
	"flag"
	"os"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"
)

func TestMain(m *testing.M) {
	// The tests wait for servers, not for processors.
	if err := flag.Set("test.parallel", "6"); err != nil {
		panic(err)
	}
	goleak.VerifyTestMain(m,
		// Sarama counts with go-metrics, whose one ticker never ends.
		goleak.IgnoreTopFunction("github.com/rcrowley/go-metrics.(*meterArbiter).tick"),
		// watermill-amqp leaves this goroutine behind if it is closed while it reconnects.
		goleak.IgnoreTopFunction("github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp.(*ConnectionWrapper).handleConnectionClose"),
		// Watermill's suite stops reading its merged subscriptions while duplicates still arrive.
		goleak.IgnoreAnyFunction("github.com/ThreeDotsLabs/watermill/internal/subscriber.(*multiplier).Subscribe.func2"),
		goleak.IgnoreAnyFunction("github.com/ThreeDotsLabs/watermill/internal/subscriber.(*multiplier).Subscribe.func3"),
	)
}

const (
	// patience is how long the tests wait for something that must happen.
	patience = time.Minute
	poll     = 20 * time.Millisecond

	// atOnce is how many messages our subscribers give to handlers at once.
	atOnce = 4
)

// broker makes clients. The payload of a message is its key.
type broker struct {
	name             string
	publisher        func(t *testing.T) message.Publisher
	watermills, ours newSubscriber
	remove           func(t *testing.T, topic, group string)

	// restarts is the length of a loop of crashes or deployments.
	restarts int
}

var brokers = []broker{kafkaBroker, rabbitBroker}

type newSubscriber func(t *testing.T, c client) (subscriber, error)

type subscriber interface {
	message.Subscriber
	message.SubscribeInitializer
}

// client is the configuration of a subscriber that all brokers have in common.
type client struct {
	group   string
	network *network
	log     watermill.LoggerAdapter

	// decode runs at the end of the unmarshaler.
	decode func(*message.Message) error
}

func newClient(group string) client {
	return client{group: group, network: new(network), decode: func(*message.Message) error { return nil }}
}

func keyOf(msg *message.Message) string { return string(msg.Payload) }

func address(t *testing.T, variable string) string {
	t.Helper()
	if testing.Short() {
		t.Skip("needs a broker: not run with -short")
	}
	require.NotEmpty(t, os.Getenv(variable), "%s is not set; run: make services && . .services/env", variable)
	return os.Getenv(variable)
}
