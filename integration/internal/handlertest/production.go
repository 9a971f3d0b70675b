package handlertest

import (
	"database/sql"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/parking"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// ProductionSetup crash-tests a batch handler with parking, the outbox and generated IDs, and asserts
// its rows and messages.
func (d Database) ProductionSetup(t *testing.T) {
	checks := 0

	start := func(s *idempotencytest.Service) *message.Router {
		s.DSN += d.Options
		db := s.DB()
		s.Once(func() {
			_, err := db.ExecContext(t.Context(), "create table label (n integer)")
			require.NoError(t, err)
		})

		store, err := sqlstore.Open(t.Context(), db, d.Dialect, sqlstore.WithIsolation(sql.LevelReadCommitted))
		require.NoError(t, err)
		s.Cleanup(func() { require.NoError(t, store.DB().Close()) })
		idem, err := idempotency.New(store, idempotency.WithSubscriberPrefix("shipping."), idempotency.WithOrderingKey("name"),
			idempotency.WithOutgoingIDs(), idempotency.WithLogger(watermill.NopLogger{}))
		require.NoError(t, err)
		publisher, err := outbox.Open(t.Context(), idem, s.Broker)
		require.NoError(t, err)

		createLabels := func(msgs []*message.Message) error {
			for _, msg := range msgs {
				if _, err := store.DB().ExecContext(msg.Context(), "insert into label values (1)"); err != nil {
					return err
				}
				label := message.NewMessageWithContext(msg.Context(), watermill.NewUUID(), msg.Payload)
				if err := publisher.Publish("labels", label); err != nil {
					return err
				}
			}
			return nil
		}
		router := message.NewDefaultRouter(nil)
		idem.Install(router)
		idempotency.AddOrderedBatchHandler(router, "create-labels", "orders", parking.Wrap(s.Broker), createLabels)

		s.Check(func() {
			checks++

			var rows int
			require.NoError(t, db.QueryRowContext(t.Context(), "select count(*) from label").Scan(&rows))
			require.Equal(t, 1, rows)
			require.Len(t, s.Published("labels"), 1)
			require.Equal(t, "Order", s.Published("labels")[0].Metadata.Get("name"))
			require.Empty(t, idempotencytest.Parked(t, store))
		})
		return router
	}

	log := Log(t, d.Server, start, OrderPlaced("O-104"))

	require.Equal(t, 1, checks)
	require.NotContains(t, log, "ran fewer statements")
}
