//go:build docs

package docs

import (
	"errors"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/parking"
	"github.com/watermill-idempotency/idempotency/postgres"
)

// The guide adds its middleware to a router that already has one with the same store and prefix.
func TestDebeziumHasASecondMiddleware(t *testing.T) {
	t.Parallel()
	pool, router, broker := newPool(t, labelTable), newPlainRouter(t), newBlockingBroker()
	store, err := postgres.Open(t.Context(), pool)
	require.NoError(t, err)
	prefix, quiet := idempotency.WithSubscriberPrefix("shipping."), idempotency.WithLogger(watermill.NopLogger{})
	idem, err := idempotency.New(store, prefix, quiet)
	require.NoError(t, err)
	changes, err := idempotency.New(store, prefix, quiet, idempotency.WithDebezium())
	require.NoError(t, err)
	idem.Install(router, "create-label")
	changes.Install(router, "copy-seats")
	router.AddConsumerHandler("create-label", "orders", parking.Wrap(broker), failOnce(store.DB()))
	router.AddConsumerHandler("copy-seats", "cinema.public.seat", parking.Wrap(broker), failOnce(store.DB()))
	run(t, router)
	const change = `{"op": "c", "after": {"id": 1},
		"source": {"connector": "postgresql", "name": "cinema", "db": "cinema", "schema": "public", "table": "seat", "lsn": 100, "txId": 7}}`

	publishTwice(t, broker)
	require.NoError(t, errors.Join(
		broker.Publish("cinema.public.seat", message.NewMessage("", []byte(change))),
		broker.Publish("cinema.public.seat", message.NewMessage("", []byte(change)))))

	require.Equal(t, "2", query(t, pool, countLabels))
	require.Equal(t, "shipping.copy-seats shipping.create-label", query(t, pool, "select string_agg(subscriber_id, ' ' order by subscriber_id) from idempotency_claim"))
	require.Equal(t, "0", query(t, pool, "select count(*)::text from idempotency_parked"))
}
