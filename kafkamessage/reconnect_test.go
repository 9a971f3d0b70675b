package kafkamessage_test

import (
	"net"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
)

// With -race, this fails on Sarama before 1.50, whose fetches race with a reconnect.
func TestEventsArriveAfterManyLostConnections(t *testing.T) {
	t.Parallel()
	topic := newTopic(t, 12)
	config, network := *topic.config, &breakable{}
	config.Net.Proxy.Enable, config.Net.Proxy.Dialer = true, network
	// Short pauses let Sarama fetch and reconnect between two cuts.
	const pause = 5 * time.Millisecond
	group := &config.Consumer.Group
	config.Consumer.MaxWaitTime, config.Consumer.Retry.Backoff, config.Metadata.Retry.Backoff = pause, pause, pause
	group.Heartbeat.Interval, group.Rebalance.Retry.Backoff = pause, pause
	// Kafka waits this long for a member whose connection broke while it joined.
	group.Session.Timeout, group.Rebalance.Timeout = 2*time.Second, 2*time.Second
	messages := topic.subscribe(topic.subscriber(4, func(c *kafka.SubscriberConfig) {
		c.OverwriteSaramaConfig, c.ReconnectRetrySleep = &config, pause
	}))
	topic.publish("a1")
	take(t, 1, messages)

	lost := 0
	await(t, func() bool {
		lost += network.cut()
		return lost >= 300
	}, "the subscriber does not reconnect")
	topic.publish("a2")

	// The first event is redelivered if no commit got through.
	await(t, func() bool { return take(t, 1, messages)[0] == "a2" })
}

// breakable is a network whose connections a test can close.
type breakable struct {
	mu    sync.Mutex
	conns []net.Conn
}

func (b *breakable) Dial(network, address string) (net.Conn, error) {
	conn, err := net.Dial(network, address)
	if err == nil {
		b.mu.Lock()
		defer b.mu.Unlock()
		b.conns = append(b.conns, conn)
	}
	return conn, err
}

// cut closes all connections, and returns how many there were.
func (b *breakable) cut() int {
	b.mu.Lock()
	defer b.mu.Unlock()
	n := len(b.conns)
	for _, conn := range b.conns {
		_ = conn.Close()
	}
	b.conns = nil
	return n
}
