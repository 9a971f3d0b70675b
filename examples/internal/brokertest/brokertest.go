// Package brokertest runs an example on its real broker and PostgreSQL.
package brokertest

import (
	"context"
	"crypto/rand"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/examples/shipping"
	"github.com/watermill-idempotency/idempotency/internal/core/wiring"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
)

// Run runs the shipping service and checks that each order gets one label. It returns the topic.
func Run(t *testing.T, broker servers.Server, connect shipping.Connect) (topic string) {
	t.Helper()
	servers.Address(t, broker)
	config := pgtest.Config(t, 4)
	config.ConnConfig.RuntimeParams["search_path"] = pgtest.Schema(t)
	pool := pgtest.Open(t, config)
	topic = "orders-" + strings.ToLower(rand.Text())
	publisher, subscriber, err := connect(topic, watermill.NopLogger{})
	require.NoError(t, err)
	requireSound(t, subscriber, topic)
	out := &logtest.Log{}
	router, err := shipping.NewRouter(pool, topic, subscriber, out)
	require.NoError(t, err)
	const orders = 10

	// The other brokers also have to keep the events that are older than the first subscription.
	hasQueue := broker == servers.RabbitMQ
	if !hasQueue {
		require.NoError(t, shipping.PlaceOrders(publisher, topic, orders))
	}
	stopped := make(chan error, 1)
	go func() { stopped <- router.Run(context.WithoutCancel(t.Context())) }()
	if hasQueue {
		await.Receive(t, router.Running())
		require.NoError(t, shipping.PlaceOrders(publisher, topic, orders))
	}
	await.Value(t, 2*orders, func() int { return min(len(out.With()), 2*orders) }, "events are missing")
	require.NoError(t, router.Close())
	require.NoError(t, <-stopped)
	require.NoError(t, publisher.Close())

	outcomes := make(map[string]int)
	for _, line := range out.With()[:2*orders] {
		outcome, _, _ := strings.Cut(line, " ")
		outcomes[outcome]++
	}
	require.Equal(t, map[string]int{"processed": orders, "duplicate": orders}, outcomes)
	var labels int
	require.NoError(t, pool.QueryRow(t.Context(), "select count(distinct order_id) from label having count(*) = count(distinct order_id)").Scan(&labels))
	require.Equal(t, orders, labels)
	return topic
}

// requireSound fails the test if the start would log or refuse a setting of the subscriber.
func requireSound(t *testing.T, subscriber message.Subscriber, topic string) {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	var log logtest.Log
	handler := wiring.Handler{SubscriberID: "example", Logger: log.Logger(), IsCoveredByDefault: func() bool { return true }}
	_, _, err := wiring.Check(ctx, handler, subscriber, topic)
	require.NoError(t, err)
	require.Empty(t, log.All())
}
