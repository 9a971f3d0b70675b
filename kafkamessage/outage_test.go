package kafkamessage_test

import (
	"errors"
	"fmt"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/stretchr/testify/require"
)

func TestAnOutageLogsAFewLines(t *testing.T) {
	t.Parallel()
	topic, network := newTopic(t, 1), &network{}
	config := *topic.config
	config.Net.Proxy.Enable, config.Net.Proxy.Dialer = true, network
	config.Metadata.Retry.Max, config.Consumer.Group.Rebalance.Retry.Max = 0, 0
	config.Consumer.Retry.Backoff = 10 * time.Millisecond
	// A static member need not wait until Kafka has expelled its earlier self.
	config.Version, config.Consumer.Group.InstanceId = sarama.V2_4_0_0, "one"
	subscriber := topic.subscriber(2, func(c *kafka.SubscriberConfig) {
		c.OverwriteSaramaConfig, c.ReconnectRetrySleep = &config, time.Millisecond
	})
	messages := topic.subscribe(subscriber)
	topic.publish("a1")
	take(t, 1, messages)
	topic.awaitCommitted(1)

	for _, err := range []error{errors.New("no route"), errors.New("bad certificate")} {
		network.err.Store(&err)
		network.dials.Store(0)
		await(t, func() bool { return network.dials.Load() > 300 })
	}
	network.err.Store(nil)
	topic.publish("a2")
	take(t, 1, messages)
	require.NoError(t, subscriber.Close())

	require.Less(t, len(topic.logged("")), 20)
	require.NotEmpty(t, topic.logged("no route"))
	require.NotEmpty(t, topic.logged("bad certificate"))
	require.Contains(t, fmt.Sprint(topic.logger.Captured()[watermill.InfoLogLevel]), "resumed consuming")
}

// network fails all dials and writes while it has an error.
type network struct {
	err   atomic.Pointer[error]
	dials atomic.Int64
}

// Dial implements the dialer of Sarama.
func (n *network) Dial(kind, address string) (net.Conn, error) {
	n.dials.Add(1)
	if err := n.err.Load(); err != nil {
		return nil, *err
	}
	conn, err := net.Dial(kind, address)
	if err != nil {
		return nil, err
	}
	return socket{conn, n}, nil
}

type socket struct {
	net.Conn
	network *network
}

// Write implements [net.Conn].
func (s socket) Write(b []byte) (int, error) {
	if err := s.network.err.Load(); err != nil {
		return 0, *err
	}
	return s.Conn.Write(b)
}
