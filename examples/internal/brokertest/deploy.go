package brokertest

import (
	"context"
	"crypto/rand"
	"errors"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/examples/shipping"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
)

// Deploy replaces a service's only instance as a rolling deployment does, and checks that the events of one order stay in order.
// The new instance starts while the old one works on a backlog, and the old one leaves its last event unfinished. It returns the topic.
func Deploy(t *testing.T, broker servers.Server, connect shipping.Connect) (topic string) {
	t.Helper()
	servers.Address(t, broker)
	topic = "orders-" + strings.ToLower(rand.Text())
	logger := watermill.NewCaptureLogger()
	publisher, oldSubscriber, err := connect(topic, logger)
	require.NoError(t, err)
	unused, newSubscriber, err := connect(topic, logger)
	require.NoError(t, err)
	var events []string
	publish := func(n int) {
		for range n {
			id := strconv.Itoa(len(events))
			events = append(events, id)
			require.NoError(t, publisher.Publish(topic, message.NewMessage(id, []byte("O-104"))))
		}
	}
	done := &effects{}
	publish(20)

	overlap := make(chan struct{})
	stopOld := done.consume(t, oldSubscriber, topic, func(ctx context.Context) {
		switch n := len(done.list()); {
		case n >= 20:
			<-ctx.Done()
		case n >= 1:
			<-overlap
		}
	})
	done.await(t, 1)
	stopNew := done.consume(t, newSubscriber, topic, func(context.Context) {})
	publish(20)
	close(overlap)
	done.await(t, 20)
	stopOld()
	done.await(t, len(events))
	stopNew()

	require.Equal(t, events, done.list())
	require.NoError(t, errors.Join(publisher.Close(), unused.Close()))
	return topic
}

// effects has the IDs of events in the order in which they took effect. Like the middleware, it skips duplicates.
type effects struct {
	mu  sync.Mutex
	ids []string
}

// consume runs an instance until stop. An event takes effect when work returns, unless the instance has been stopped.
func (e *effects) consume(t *testing.T, subscriber message.Subscriber, topic string, work func(context.Context)) (stop func()) {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	messages, err := subscriber.Subscribe(ctx, topic)
	require.NoError(t, err)
	var running sync.WaitGroup
	running.Go(func() {
		for msg := range messages {
			if work(ctx); ctx.Err() == nil {
				e.add(msg.UUID)
				msg.Ack()
			}
		}
	})
	return func() {
		cancel()
		require.NoError(t, subscriber.Close())
		running.Wait()
	}
}

func (e *effects) add(id string) {
	e.mu.Lock()
	defer e.mu.Unlock()
	if !slices.Contains(e.ids, id) {
		e.ids = append(e.ids, id)
	}
}

func (e *effects) list() []string {
	e.mu.Lock()
	defer e.mu.Unlock()
	return slices.Clone(e.ids)
}

func (e *effects) await(t *testing.T, n int) {
	t.Helper()
	await.Value(t, n, func() int { return min(len(e.list()), n) }, "events are missing")
}
