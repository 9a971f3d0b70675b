package idempotencytest_test

import (
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/parking"
	"github.com/watermill-idempotency/idempotency/postgres"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

func TestRunChecksTheResultOfTheProductionSetup(t *testing.T) {
	t.Parallel()
	checks := 0

	idempotencytest.Run(t, pgtest.URL(t), func(s *idempotencytest.Service) *message.Router {
		db := s.DB()
		s.Once(func() {
			_, err := db.Exec("create table stock (n int); insert into stock values (10)")
			require.NoError(t, err)
		})
		store, err := sqlstore.Open(t.Context(), db, sqlstore.PostgreSQL())
		require.NoError(t, err)
		s.Cleanup(func() { require.NoError(t, store.DB().Close()) })
		idem := newMiddleware(t, store)
		publisher, err := outbox.Open(t.Context(), idem, s.Broker)
		require.NoError(t, err)
		_, err = outbox.Open(t.Context(), idem, s.Broker)
		require.NoError(t, err, "two modules may share one broker")

		router := message.NewDefaultRouter(nil)
		idem.Install(router)
		router.AddConsumerHandler("reserve", "orders", parking.Wrap(s.Broker), func(msg *message.Message) error {
			ctx := msg.Context()
			if _, err := store.DB().ExecContext(ctx, "update stock set n = n - 1"); err != nil {
				return err
			}
			s.Effect(msg.UUID, "pickup")
			return publisher.Publish("stock", outgoing(ctx, "reserved"), outgoing(ctx, "low"))
		})

		s.Check(func() {
			checks++

			var left int
			require.NoError(t, db.QueryRow("select n from stock").Scan(&left))
			require.Equal(t, 9, left)
			require.Equal(t, []string{"reserved", "low"}, payloads(s.Published("stock")))
			require.Equal(t, "A", s.Published("stock")[0].Metadata.Get("order_id"))
			require.Equal(t, []string{"pickup"}, s.Effects())
			require.Empty(t, idempotencytest.Parked(t, store))
		})
		return router
	}, order("A1", ""))

	require.Equal(t, 1, checks)
}

// Run reuses its databases, where a leftover publisher would keep the next service from opening its outbox.
func TestRunStopsTheOutboxWithTheService(t *testing.T) {
	t.Parallel()
	url, starts := pgtest.URL(t), 0

	failure := failureOf(t, func(tb testing.TB) {
		tb.Helper()
		idempotencytest.Run(tb, url, func(s *idempotencytest.Service) *message.Router {
			store, err := postgres.Open(t.Context(), s.Pool())
			require.NoError(t, err)
			idem := newMiddleware(t, store)

			// Two types of publisher can't share a table at the same time.
			var broker message.Publisher = s.Broker
			if starts++; starts > 1 {
				broker = &flakyBroker{Publisher: s.Broker}
			}
			publisher, err := outbox.Open(t.Context(), idem, broker)
			if starts > 1 {
				if err == nil {
					_ = publisher.Shutdown()
				}
				tb.Fatalf("the second start: %v", err)
			}
			return s.Handle(store, func(*message.Message) error { return nil })
		}, order("A1", ""))
	})

	require.Equal(t, "the second start: <nil>", failure)
}
