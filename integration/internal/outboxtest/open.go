package outboxtest

import (
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/shards"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// wrappedStore is a decorator of the user's own.
type wrappedStore struct{ idempotency.Store }

// Unwrap lets the library find the store inside.
func (s wrappedStore) Unwrap() idempotency.Store { return s.Store }

func newMiddleware(t *testing.T, store idempotency.Store, prefix string) *idempotency.Middleware {
	t.Helper()
	idem, err := idempotency.New(store, idempotency.WithSubscriberPrefix(prefix), idempotency.WithLogger(watermill.NopLogger{}))
	require.NoError(t, err)
	return idem
}

// serve runs a service whose handlers each publish a message for one event, and stops it once the
// broker has those. It returns the error that keeps the service from starting.
func serve(t *testing.T, idem *idempotency.Middleware, handlers []string, opts ...outbox.Option) error {
	t.Helper()
	broker := NewBroker()
	publisher, err := outbox.Open(t.Context(), idem, broker, opts...)
	if err != nil {
		return err
	}
	defer func() { require.NoError(t, publisher.Shutdown()) }()

	router, orders := message.NewDefaultRouter(nil), gochannel.NewGoChannel(gochannel.Config{}, nil)
	idem.Install(router)
	for _, name := range handlers {
		router.AddConsumerHandler(name, "orders", orders, func(msg *message.Message) error {
			label := message.NewMessageWithContext(msg.Context(), name, nil)
			if name == "remind" {
				delay.Message(label, delay.For(time.Second))
			}
			return publisher.Publish("labels", label)
		})
	}

	stopped := make(chan error, 1)
	go func() { stopped <- router.Run(t.Context()) }()
	select {
	case err := <-stopped:
		return err
	case <-router.Running():
	}

	require.NoError(t, orders.Publish("orders", message.NewMessage(watermill.NewUUID(), nil)))
	require.ElementsMatch(t, handlers, broker.UUIDs(t, len(handlers)))
	require.NoError(t, router.Close())
	return await.Receive(t, stopped)
}

func testOpensOnTheStore(t *testing.T, d dbtest.Driver) {
	db, _ := d.Empty(t, 4)
	migrating, err := sqltest.OpenStore(t.Context(), db, d.Dialect)
	require.NoError(t, err)
	existing, err := sqltest.NewStore(t.Context(), db, d.Dialect)
	require.NoError(t, err)
	handlers, opts := []string{"ship", "remind"}, []outbox.Option{outbox.WithName("events"), outbox.WithDelays()}

	require.ErrorContains(t, serve(t, newMiddleware(t, existing, "shop."), handlers, opts...), "idempotency_events_outbox")
	require.NoError(t, serve(t, newMiddleware(t, wrappedStore{migrating}, "shop."), handlers, opts...))
	require.NoError(t, serve(t, newMiddleware(t, existing, "shop."), handlers[:1], opts...))
	require.NoError(t, db.PingContext(t.Context()), "Shutdown leaves the pool open")

	sharded, err := shards.New(map[string]shards.Shard{"a": existing}, func(string) string { return "a" })
	require.NoError(t, err)
	require.ErrorContains(t, serve(t, newMiddleware(t, sharded, "shop."), handlers), "outbox.OpenPublisher for each database")
}

func testFollowsTheHandlersOfAnEmptyPrefix(t *testing.T, d dbtest.Driver) {
	db, _ := d.Empty(t, 4)
	store, err := sqltest.OpenStore(t.Context(), db, d.Dialect)
	require.NoError(t, err)

	for _, handlers := range [][]string{{"ship<é>"}, {"ship<é>", "label"}, {"label"}} {
		require.NoError(t, serve(t, newMiddleware(t, store, ""), handlers))
	}
	require.ErrorContains(t, serve(t, newMiddleware(t, store, ""), []string{"bill"}), "belongs to another service")
}

func testInheritsTheSchema(t *testing.T, d dbtest.Driver) {
	db, inDefault := d.Empty(t, 4)
	_, own := d.Empty(t, 1)
	store, err := sqltest.OpenStore(t.Context(), db, d.Dialect, sqlstore.WithSchema(own))
	require.NoError(t, err)
	neighbor, err := sqltest.OpenStore(t.Context(), db, d.Dialect)
	require.NoError(t, err)
	handlers := []string{"ship"}

	// Another service has the outbox in the default schema.
	require.NoError(t, serve(t, newMiddleware(t, neighbor, "billing."), handlers))
	require.NoError(t, serve(t, newMiddleware(t, store, "shop."), handlers))
	New(t, db, outbox.WithSchema(own))

	// This table may have the service's messages.
	old := outbox.WithName("old")
	Open(t, db, old)
	require.ErrorContains(t, serve(t, newMiddleware(t, store, "shop."), handlers, old), `outbox.WithSchema("`+inDefault+`") to keep`)
	require.NoError(t, serve(t, newMiddleware(t, store, "shop."), handlers, old, outbox.WithSchema(inDefault)))
	require.ErrorIs(t, serve(t, newMiddleware(t, store, "shop."), handlers, old), idempotency.ErrSetup)
}
