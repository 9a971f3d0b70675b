//go:build docs

package docs

import (
	"context"
	"errors"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/components/cqrs"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/postgres"
)

type managedTx struct{}

// The connection breaks between the handler and the commit of the user's middleware.
func TestTransactionMiddlewareLosesNoEventInTheRightPlace(t *testing.T) {
	t.Parallel()
	for place, labels := range map[string]string{"RouterOnThePool": "0", "Function": "1", "CQRS": "1"} {
		t.Run(place, func(t *testing.T) {
			t.Parallel()
			pool, router, broker := newPool(t, labelTable), newPlainRouter(t), newBlockingBroker()
			db, err := protect(t.Context(), router, pool)
			require.NoError(t, err)
			var breakOnce sync.Once
			inTx := func(next message.HandlerFunc) message.HandlerFunc {
				return func(msg *message.Message) ([]*message.Message, error) {
					return nil, pgx.BeginFunc(msg.Context(), db, func(tx pgx.Tx) error {
						msg.SetContext(context.WithValue(msg.Context(), managedTx{}, tx))
						_, err := next(msg)
						breakOnce.Do(func() { _, err = tx.Exec(msg.Context(), "select pg_terminate_backend(pg_backend_pid())") })
						return err
					})
				}
			}
			create := func(ctx context.Context, _ *OrderPlaced) error {
				_, err := ctx.Value(managedTx{}).(pgx.Tx).Exec(ctx, "insert into label values ('O-104')")
				return err
			}
			handle := func(msg *message.Message) error { return create(msg.Context(), nil) }
			switch place {
			case "RouterOnThePool":
				db = pool
				router.AddMiddleware(inTx)
				router.AddConsumerHandler("create-label", "orders", broker, handle)
			case "Function":
				router.AddConsumerHandler("create-label", "orders", broker, wrap(inTx, handle))
			case "CQRS":
				processor, err := cqrs.NewEventProcessorWithConfig(router, cqrs.EventProcessorConfig{
					GenerateSubscribeTopic: func(cqrs.EventProcessorGenerateSubscribeTopicParams) (string, error) { return "orders", nil },
					SubscriberConstructor:  func(cqrs.EventProcessorSubscriberConstructorParams) (message.Subscriber, error) { return broker, nil },
					Marshaler:              cqrs.JSONMarshaler{},
					OnHandle:               onHandle(inTx),
				})
				require.NoError(t, err)
				require.NoError(t, processor.AddHandlers(cqrs.NewEventHandler("create-label", create)))
			}

			publish(t, router, broker, OrderPlaced{})

			require.Equal(t, labels, query(t, pool, countLabels))
		})
	}
}

func TestTransactionMiddlewareOnTheStoreHoldsMessages(t *testing.T) {
	t.Parallel()
	pool, router, subscriber := newPool(t, labelTable), newPlainRouter(t), make(feedSubscriber, 1)
	store, err := postgres.Open(t.Context(), pool)
	require.NoError(t, err)
	idem, err := idempotency.New(store, idempotency.WithSubscriberPrefix(""), idempotency.WithMaxHold(time.Second), idempotency.WithLogger(watermill.NopLogger{}))
	require.NoError(t, err)
	idem.Install(router)
	router.AddMiddleware(func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			return nil, pgx.BeginFunc(msg.Context(), store.DB(), func(pgx.Tx) error {
				_, err := next(msg)
				return err
			})
		}
	})
	router.AddConsumerHandler("create-label", "orders", subscriber, func(*message.Message) error { return nil })
	run(t, router)

	msg := await.Receive(t, subscriber).send("O-104")

	await.Receive(t, msg.Nacked())
	require.Equal(t, "0", query(t, pool, "select count(*)::text from idempotency_claim"))
}

func TestEachOfTwoDatabasesGetsOneWrite(t *testing.T) {
	t.Parallel()
	router, broker := newPlainRouter(t), newBlockingBroker()
	pools := map[string]*pgxpool.Pool{"create-label": newPool(t, labelTable), "archive-label": newPool(t, labelTable)}
	for handler, pool := range pools {
		db, err := protect(t.Context(), router, pool, handler)
		require.NoError(t, err)
		attempts := 0
		router.AddConsumerHandler(handler, "orders", broker, func(msg *message.Message) error {
			attempts++
			_, err := db.Exec(msg.Context(), "insert into label values ('O-104')")
			return errors.Join(err, failFirst(attempts))
		})
	}
	run(t, router)

	publishTwice(t, broker)

	for handler, pool := range pools {
		require.Equal(t, "1", query(t, pool, countLabels), handler)
	}
}
