package brokertest

import (
	"context"
	"crypto/rand"
	"errors"
	"strconv"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/examples/shipping"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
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
			msg := message.NewMessage(id, nil)
			msg.Metadata.Set("order_id", "O-104")
			require.NoError(t, publisher.Publish(topic, msg))
		}
	}
	done := deployment{t: t, topic: topic, store: idempotencytest.NewMemStore()}

	overlap := make(chan struct{})
	stopOld := done.start(oldSubscriber, func(running context.Context) {
		switch n := len(done.store.Effects()); {
		case n >= 20:
			<-running.Done()
		case n >= 1:
			<-overlap
		}
	})
	publish(20)
	done.await(1)
	stopNew := done.start(newSubscriber, func(context.Context) {})
	publish(20)
	close(overlap)
	done.await(20)
	stopOld()
	done.await(len(events))
	stopNew()

	require.Equal(t, events, done.store.Effects())
	require.NoError(t, errors.Join(publisher.Close(), unused.Close()))
	return topic
}

// deployment is a service whose store has the IDs of events in the order in which they took effect.
type deployment struct {
	t     *testing.T
	topic string
	store *idempotencytest.MemStore
}

// start runs an instance until stop. An event takes effect when work returns, unless the instance
// has been stopped. The handler's subscriber ID is the topic followed by ".label".
func (d deployment) start(subscriber message.Subscriber, work func(running context.Context)) (stop func()) {
	t := d.t
	t.Helper()
	idem, err := idempotency.New(d.store, idempotency.WithSubscriberPrefix(d.topic+"."),
		idempotency.WithOrderingKey("order_id"), idempotency.WithRetries(0), idempotency.WithLogger(watermill.NopLogger{}))
	require.NoError(t, err)
	router := message.NewDefaultRouter(nil)
	idem.Install(router)

	running, cancel := context.WithCancel(t.Context())
	router.AddConsumerHandler("label", d.topic, subscriber, func(msg *message.Message) error {
		work(running)
		tx, err := idempotency.TxFromContext[*idempotencytest.MemTx](msg.Context()) //nolint:contextcheck // The transaction is in the message's context.
		if err != nil {
			return err
		}
		return errors.Join(running.Err(), tx.Write(msg.UUID))
	})
	stopped := make(chan error, 1)
	go func() { stopped <- router.Run(running) }()
	select {
	case <-router.Running():
	case err := <-stopped:
		t.Fatalf("the router did not start: %v", err)
	}

	return func() {
		cancel()
		require.NoError(t, errors.Join(await.Receive(t, stopped), subscriber.Close()))
	}
}

func (d deployment) await(n int) {
	d.t.Helper()
	await.Value(d.t, n, func() int { return min(len(d.store.Effects()), n) }, "events are missing")
}
